"""Compares the ledger with the run's broker.

A version must be durable before it is published. So if the newest published model does not match
the ledger, there is a problem. All other facts from the broker are only reported. A broker shows
waiting messages, but no confirmed or unacked messages. The broker's queues belong to the whole
federation, and not only to this run.
"""

from collections.abc import Iterator

from fluffle.aggregator.ledger.facts.totals import rejections_by_reason
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.broker.admin.federation_state import NEWER, FederationView
from fluffle.broker.parts import Parts
from fluffle.broker.transport import WEIGHTS
from fluffle.schemas import DecodeError, GlobalModel, decode, tensors_sha256
from fluffle.schemas.tensors import model_groups
from fluffle.schemas.wire.headers import BEST_VERSION


def broker_mismatches(ledger: LedgerReader, view: FederationView) -> Iterator[str]:
    """Yields each contradiction between the ledger and the newest model on the broker.

    view: the facts that were read from the broker before the ledger's snapshot began. A version is
    durable before it is published, so the snapshot must have every version that the view has.
    """
    model = _model_of_this_run(ledger, view)
    if model is None:
        return
    latest = ledger.latest_version()
    meta = ledger.meta
    if model.run.epoch > int(meta["epoch"]):
        yield (
            f"version {model.version} was published in the leader's epoch {model.run.epoch}, but "
            f"the ledger ends with the leader's epoch {meta['epoch']}: another aggregator leads "
            "this run, or the ledger was restored from an older copy"
        )
    in_parts = _is_in_parts(view)
    if not model.tensors and not in_parts:
        return  # a request for the weights of version 0
    rows = ledger.query(
        "SELECT epoch, weights_sha256 FROM versions WHERE version = ?", model.version
    )
    if not rows:
        yield (
            f"version {model.version} was published, but the ledger ends with version {latest}: "
            "the ledger may have been restored from an older copy"
        )
        return
    ((epoch, sha256),) = rows
    if model.run.epoch < epoch:
        yield (
            f"version {model.version} was published in the leader's epoch {model.run.epoch}, but "
            f"made in the later epoch {epoch}"
        )
    published = _announced_hash(view) if in_parts else tensors_sha256(model_groups(model.tensors))
    if published and published != sha256:
        yield (
            f"version {model.version} was published with weights that do not match their hash in "
            "the ledger"
        )
    made_of = ledger.count(
        "updates WHERE disposition = 'counted' AND version BETWEEN 1 AND ?", model.version
    )
    if model.updates != made_of:
        yield (
            f"version {model.version} was published as the result of {model.updates} updates, but "
            f"the ledger counts {made_of} updates up to this version"
        )


def unpublished_end(ledger: LedgerReader, view: FederationView) -> str | None:
    """Returns a problem if a run has ended, but its last version is not the newest model on the
    broker. Otherwise, returns None. view: the facts that were read from the broker after the
    ledger's snapshot began.
    """
    latest = ledger.latest_version()
    model = _model_of_this_run(ledger, view)
    if ledger.meta["status"] == "running" or latest < 0 or model is None:
        return None
    if any(one.startswith(NEWER) for one in view.unseen):
        return None
    if model.final and model.version == latest:
        return None
    return (
        f"the run is {ledger.meta['status']} with version {latest}, but the newest published "
        f"version is {model.version}{'' if model.final else ', and not marked as the last'}"
    )


def broker_facts(ledger: LedgerReader, view: FederationView) -> Iterator[str]:
    """Yields facts about the run that were read from the broker, and says which facts could not be
    read.
    """
    model = _model_of_this_run(ledger, view)
    if model is not None:
        in_parts = _is_in_parts(view)
        known = model.tensors or in_parts
        what = f"version {model.version}" if known else "a request for the weights of version 0"
        note = f"the newest model on the broker is {what} of the leader's epoch {model.run.epoch}"
        if in_parts:
            note += " (the model was sent in parts, and its weights were not read)"
        yield note
    elif view.newest is not None:
        yield f"the newest model on the broker belongs to another run ({view.newest.message_id})"
    elif not any(one.startswith("the newest model") for one in view.unseen):
        yield "the broker has no model: the model was lost, or the run used another broker"
    if view.led is not None:
        yield (
            "an aggregator leads on the broker" if view.led else "no aggregator leads on the broker"
        )
    in_versions = ledger.count("updates WHERE disposition = 'counted' AND version > 0")
    in_versions += ledger.pruned.counted
    rest = ledger.count("updates WHERE disposition != 'counted'")
    if view.updates is not None:
        yield (
            f"{view.updates} messages wait for an aggregator; the ledger has {in_versions} counted "
            f"updates and {rest} buffered or unused updates. Messages that were delivered but not "
            "acked are not visible"
        )
    if view.rejected is not None:
        yield _rejected(ledger, view.rejected)
    for one in view.unseen:
        yield f"{one} could not be read"


def _rejected(ledger: LedgerReader, there: int) -> str:
    recorded = sum(rejections_by_reason(ledger).values())
    line = f"{there} messages are in the queue updates.rejected; this run rejected {recorded}"
    if there > recorded:
        return (
            f"{line}. The other messages in the queue were moved there by the broker, are second "
            "copies, or belong to other runs"
        )
    if there < recorded:
        return (
            f"{line}. Some rejected messages are not in the queue, because they arrived too late, "
            "were removed from the queue, or expired after a week"
        )
    return line


def _announced_hash(view: FederationView) -> str:
    """Returns the weights' hash in the newest notice; "" if it has none, or if the hash also
    covers the best version, or what the strategy sends with the model.
    """
    model = view.newest.model() if view.newest else None
    if view.newest is None or model is None or model.plan.asks or model.plan.extras:
        return ""
    if view.newest.headers.get(BEST_VERSION, model.version) != model.version:
        return ""
    return str(view.newest.headers.get(WEIGHTS, "")).partition(" ")[0]


def _is_in_parts(view: FederationView) -> bool:
    return view.newest is not None and Parts.of(view.newest.headers) is not None


def _model_of_this_run(ledger: LedgerReader, view: FederationView) -> GlobalModel | None:
    if view.newest is None:
        return None
    try:
        model = decode(view.newest.body)
    except DecodeError:
        return None
    if isinstance(model, GlobalModel) and model.run.run_id == ledger.meta["run_id"]:
        return model
    return None

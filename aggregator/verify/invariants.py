"""Checks of a run's ledger against the invariants. No check needs the result of another check.

The checks only read the ledger. For 100,000 updates, all checks together take seconds. ``files``
has the checks of weights and kept updates.
"""

import json
import math
from collections.abc import Callable, Iterator

from fluffle.aggregator.coordinator.admission import has_expected_id
from fluffle.aggregator.ledger.earlier import FORMULA_SINCE
from fluffle.aggregator.ledger.provenance import is_led_by_app
from fluffle.aggregator.ledger.reader import LEDGER, LedgerReader
from fluffle.aggregator.ledger.wal_check import examine_log
from fluffle.aggregator.strategies.extras import is_built_in
from fluffle.aggregator.triggers.base import Held
from fluffle.plugins.registry import TRIGGER
from fluffle.schemas import ClientUpdate, DecodeError, Experiment, decode
from fluffle.schemas.consistency.selection_and_trigger import UPDATES, make_built_in
from fluffle.schemas.tables.participation import separation_of
from fluffle.schemas.wire.rejection_reasons import REASONS

Check = Callable[[LedgerReader, Experiment], Iterator[str]]

#: The possible statuses of a run.
STATUSES = ("running", "finished", "failed", "aborted")


def file_is_whole(ledger: LedgerReader, experiment: Experiment) -> Iterator[str]:
    """Check the ledger with SQLite's integrity check, and check SQLite's write-ahead log."""
    if (damage := examine_log(ledger.folder / LEDGER).damage) is not None:
        yield f"ledger.sqlite is damaged: {damage}"
    for (text,) in ledger.query("PRAGMA integrity_check"):
        if text != "ok":
            yield f"ledger.sqlite is damaged: {text}"


def run_is_known(ledger: LedgerReader, experiment: Experiment) -> Iterator[str]:
    """Check that the run's status is valid, and that its counters are numbers."""
    meta = ledger.meta
    if meta["status"] not in STATUSES:
        yield f"the run has the invalid status {meta['status']!r}"
    for key in ("epoch", "turn", "run_started", "duplicates"):
        if not meta.get(key, "0").isdecimal():
            yield f"the run's {key} is not a number: {meta[key]}"


def versions_are_contiguous(ledger: LedgerReader, experiment: Experiment) -> Iterator[str]:
    """Check that versions are 0, 1, 2, …, that their epochs never decrease, and that their files
    have matching names. An endless run lacks the versions that it has pruned.
    """
    rows = ledger.query("SELECT version, epoch, file FROM versions ORDER BY version")
    epoch = 0
    until = ledger.pruned.until
    since = int(ledger.meta.get(FORMULA_SINCE, 0))
    expected = 0
    for version, its_epoch, file in rows:
        if version != expected and not 0 < expected < version <= until:
            yield f"version {expected} is missing; the next version is {version}"
            return
        if its_epoch < epoch:
            yield (
                f"version {version} was made in the leader's epoch {its_epoch}, but the version "
                f"before was made in the later epoch {epoch}"
            )
        # A later leader has stored the last version of a retired formula again.
        writer = "" if version + 1 == since else f"{its_epoch}-"
        if not file.startswith(f"model-v{version:06d}-e{writer}"):
            yield (
                f"version {version}, made in the leader's epoch {its_epoch}, has the weights file "
                f"of another version: {file}"
            )
        epoch = its_epoch
        expected = version + 1
    if epoch > int(ledger.meta["epoch"]):
        yield (
            f"a version was made in the leader's epoch {epoch}, but the run has only reached the "
            f"leader's epoch {ledger.meta['epoch']}"
        )


def versions_say_what_they_are_made_of(
    ledger: LedgerReader, experiment: Experiment
) -> Iterator[str]:
    """Check that each version has as many updates as it records, and at least as many as the
    experiment requires.
    """
    rows = ledger.query(
        "SELECT v.version, v.closed_by, v.updates, COUNT(u.update_id), TOTAL(u.examples),"
        " COUNT(DISTINCT u.client) FROM versions v"
        " LEFT JOIN updates u ON u.version = v.version AND u.disposition = 'counted'"
        " GROUP BY v.version"
    )
    table = experiment.aggregation
    trigger = make_built_in(TRIGGER, "aggregation.trigger", table.trigger, table.trigger_parameters)
    full = "quorum" if table.trigger == UPDATES else "trigger"
    reasons = ["initial", "deadline", "absences", full]
    if not is_built_in(experiment):
        reasons.append("strategy")
    # A site can also say no in an event, which the ledger does not store.
    if experiment.residents or ledger.count("failures") or ledger.count("rejections"):
        reasons.append("failures")
    if experiment.dp_sgd is not None:
        reasons.append("last trainings")
    quorum = experiment.quorum
    if experiment.has_grace:
        reasons.append("round")
        quorum = 1  # a round has no fixed size
    if table.quorum is None and experiment.residents:
        # The default quorum grows when sites join a run.
        quorum = min(quorum, max(1, experiment.concurrency))
    for version, closed_by, said, counted, examples, clients in rows:
        if (closed_by == "initial") != (version == 0) or closed_by not in reasons:
            yield f"version {version} was closed by {closed_by!r}, which is not a valid reason"
        if said != counted:
            yield (
                f"version {version} was recorded with {said} updates, but the ledger lists "
                f"{counted} updates in this version"
            )
        held = Held(quorum, counted, int(examples), set(map(str, range(clients))))
        least = experiment.min_updates
        if closed_by in ("failures", "last trainings"):
            least = experiment.min_updates_without_failed
        if closed_by not in ("initial", "strategy") and counted < least:
            yield (
                f"version {version} was closed by {closed_by} with only {counted} updates, but at "
                f"least {least} are required"
            )
        elif experiment.samples_secretly:
            continue  # the number of updates is random
        elif closed_by == full and trigger is not None and not trigger.due(held):
            yield (
                f"version {version} was closed by {closed_by} with only {counted} updates of "
                f"{clients} clients, trained on {int(examples)} examples, which is not enough for "
                f"the {full}"
            )


def updates_have_one_disposition(ledger: LedgerReader, experiment: Experiment) -> Iterator[str]:
    """Check that each update is in an existing version, in the open buffer, or unused."""
    rows = ledger.query(
        "SELECT update_id, disposition, version FROM updates WHERE NOT ("
        " (disposition = 'counted' AND version IN (SELECT version FROM versions))"
        " OR (disposition IN ('buffered', 'unused') AND version IS NULL))"
    )
    for update_id, disposition, version in rows:
        yield (
            f"update {update_id} has disposition = {disposition!r} and version = {version}, which "
            "cannot occur together"
        )
    open_ones = ledger.count("updates WHERE disposition = 'buffered'")
    if ledger.meta["status"] != "running" and open_ones:
        yield (
            f"the run has the status {ledger.meta['status']}, but {open_ones} updates are still "
            "in the buffer"
        )


def updates_have_their_places(ledger: LedgerReader, experiment: Experiment) -> Iterator[str]:
    """Check that the updates of each version have the positions 0, 1, 2, …, which define the order
    of aggregation.
    """
    rows = ledger.query(
        "SELECT version, COUNT(*), COUNT(DISTINCT position), MIN(position), MAX(position)"
        " FROM updates WHERE disposition IN ('counted', 'buffered')"
        " GROUP BY disposition, version ORDER BY version"
    )
    for version, updates, places, first, last in rows:
        if (places, first, last) != (updates, 0, updates - 1):
            buffer = "the open buffer" if version is None else f"version {version}"
            yield (
                f"{buffer}: the positions of its {updates} updates should be 0 to {updates - 1}, "
                f"but the ledger has {places} different positions, from {first} to {last}"
            )


def updates_are_ours(ledger: LedgerReader, experiment: Experiment) -> Iterator[str]:
    """Check that each update has examples, and that its id fits the run, the client and the turn
    (or attempt).
    """
    run_id = ledger.meta["run_id"]
    rows = ledger.query(
        "SELECT update_id, turn, client, base_version, examples, version FROM updates"
    )
    for update_id, turn, client, base, examples, version in rows:
        if not has_expected_id(update_id, run_id, client, turn, base):
            yield f"update {update_id} does not belong to turn {turn} of client {client}"
        if examples < 1 and version != 0:
            yield f"update {update_id} was trained on {examples} examples, but needs at least 1"
    for table in ("failures", "dropouts"):
        for (its_id,) in ledger.query(f"SELECT assignment_id FROM {table}"):
            if not its_id.startswith(f"{run_id}:"):
                yield f"{its_id} in {table} does not belong to this run"


def staleness_is_true(ledger: LedgerReader, experiment: Experiment) -> Iterator[str]:
    """Check that each update's staleness is correct and within the limit."""
    limit = experiment.max_staleness
    rows = ledger.query(
        "SELECT update_id, version, base_version, staleness FROM updates"
        " WHERE disposition = 'counted' AND version > 0"
    )
    for update_id, version, base, staleness in rows:
        if staleness != version - 1 - base or staleness < 0:
            yield (
                f"update {update_id} was trained from version {base} and counted in version "
                f"{version}, so its staleness cannot be {staleness}"
            )
        if limit is not None and staleness > limit:
            yield (
                f"update {update_id} was counted with staleness {staleness}, but the limit is "
                f"{limit}"
            )


def cohorts_count_once(ledger: LedgerReader, experiment: Experiment) -> Iterator[str]:
    """In cohort mode: check that each version has at most one update of each client, and only
    updates that were trained for this version.
    """
    if experiment.participation.mode != "cohort" or is_led_by_app(experiment):
        return
    rows = ledger.query(
        "SELECT version, client, COUNT(*), MAX(staleness) FROM updates"
        " WHERE disposition = 'counted' AND version > 0 GROUP BY version, client"
    )
    for version, client, times, stalest in rows:
        if times > 1:
            yield (
                f"version {version} counts {times} updates of client {client}, but in cohort mode, "
                "a version may count only one update of each client"
            )
        if stalest > 0:
            yield (
                f"version {version} counts an update of client {client} that was trained for "
                "another version"
            )


def clients_keep_their_distance(ledger: LedgerReader, experiment: Experiment) -> Iterator[str]:
    """If the selection is min-separation, check that two counted updates of a client are at least
    ``separation`` versions apart.
    """
    if experiment.participation.selection != "min-separation":
        return
    least = separation_of(experiment.participation)
    last = dict[str, int]()
    rows = ledger.query(
        "SELECT client, version FROM updates WHERE version > 0 ORDER BY version, position"
    )
    for client, version in rows:
        if version - last.get(client, -least) < least:
            yield (
                f"updates of client {client} count in versions {last[client]} and {version}, but "
                f"min-separation requires a distance of at least {least} versions"
            )
        last[client] = version


def sites_count_once(ledger: LedgerReader, experiment: Experiment) -> Iterator[str]:
    """Check that no site has two counted updates with the same base version."""
    rows = ledger.query(
        "SELECT client, base_version, COUNT(*) FROM updates WHERE client GLOB '*[^0-9]*'"
        " AND disposition != 'unused' GROUP BY client, base_version HAVING COUNT(*) > 1"
    )
    for client, base, times in rows:
        yield (
            f"the ledger counts {times} updates that site {client} trained from version {base}, "
            "but only one may count"
        )


def waiting_updates_are_buffered(ledger: LedgerReader, experiment: Experiment) -> Iterator[str]:
    """If a run aggregates updates in the order of clients, updates wait in the ledger. Check that
    all waiting updates are in the open buffer, and undamaged.
    """
    in_order = experiment.aggregation.deterministic
    buffered = {
        one for (one,) in ledger.query("SELECT update_id FROM updates WHERE disposition='buffered'")
    }
    waiting = dict(ledger.query("SELECT update_id, body FROM waiting"))
    for update_id, body in waiting.items():
        if update_id not in buffered:
            yield f"update {update_id} waits to be aggregated, but is not in the open buffer"
        if not _is_update(body, update_id):
            yield f"update {update_id} waits to be aggregated, but its message is damaged"
    if in_order:
        for update_id in buffered - waiting.keys():
            yield f"update {update_id} is in the open buffer, but its message is missing"
    elif waiting:
        yield (
            f"{len(waiting)} updates wait until the buffer closes, but this run aggregates updates "
            "when they arrive"
        )


def _is_update(body: bytes, update_id: str) -> bool:
    try:
        update = decode(body)
    except DecodeError:
        return False
    return isinstance(update, ClientUpdate) and update.update_id == update_id


def rejections_have_reasons(ledger: LedgerReader, experiment: Experiment) -> Iterator[str]:
    """Check that each rejection has a known reason and at least one message."""
    for message_id, reason, times in ledger.query(
        "SELECT message_id, reason, times FROM rejections"
    ):
        if reason not in REASONS:
            yield f"message {message_id} was rejected for an unknown reason: {reason}"
        if times < 1:
            yield (
                f"message {message_id} is in the list of rejected messages, but its number of "
                f"rejections is {times}"
            )


def evaluations_are_of_versions(ledger: LedgerReader, experiment: Experiment) -> Iterator[str]:
    """Check that evaluations are finite and belong to existing versions. Also check that the
    strategy used each version's evaluation only for later versions.
    """
    latest = ledger.latest_version()
    for version, told_for in ledger.query("SELECT version, told_for FROM heard"):
        if told_for is not None and not version < told_for <= latest:
            yield (
                f"the ledger says that the strategy used the evaluation of version {version} for "
                f"version {told_for}, but this is not a later version of the run"
            )
    for version, worker, metrics in ledger.query(
        "SELECT version, worker, metrics FROM evaluations"
    ):
        if not 0 <= version <= latest:
            yield f"{worker} evaluated version {version}, but the newest version is {latest}"
        if not all(math.isfinite(value) for value in json.loads(metrics).values()):
            yield f"{worker} sent metrics of version {version} that are not finite: {metrics}"

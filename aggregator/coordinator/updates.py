"""Adds a client's new update to the buffer, or rejects it, as ``admission`` decides.

Sites have no turns. A site sends one update for each (version, attempt) that it receives. The
update's id contains both numbers, so the aggregator recognises a repeated update. Like all other
updates, updates of sites count towards the quorum, and towards min_updates at the deadline. A site
counts at most once for each version, so no site can fill a buffer alone. If a site's state
must match its counted updates, the model names it.
"""

from collections.abc import Iterator

from fluffle.aggregator.coordinator import failures, rounds, versions
from fluffle.aggregator.coordinator.admission import changed_integers
from fluffle.aggregator.coordinator.effects import Effect, Hold, Reject, RejectBuffer, UpdateRecord
from fluffle.aggregator.coordinator.partial_checkpoints import save_buffer
from fluffle.aggregator.coordinator.rejection_groups import ADVICE, OF_THE_TRAINING, OF_THEIR_TIME
from fluffle.aggregator.coordinator.state import Run
from fluffle.aggregator.strategies.extras import is_built_in, uses_time
from fluffle.schemas import ClientUpdate
from fluffle.schemas.wire.field_types import is_site
from fluffle.schemas.wire.rejection_reasons import REASONS


def handle(run: Run, update: ClientUpdate, now: float) -> Iterator[Effect]:
    """Hold or reject an update that neither the ledger nor the buffer has."""
    running = run.phase == "running"
    verdict = run.admission.judge(update, run.version, running, run.buffer, run.turns)
    if isinstance(verdict, str):
        yield from _reject(run, update, verdict, now)
        return
    update = verdict.update
    record = verdict.record
    if uses_time(run.strategy):
        update = update.model_copy(update={"arrived_s": run.timers.elapsed_s(now)})
        record = UpdateRecord.of(update, record.staleness, record.norms)
    if run.version == 0 and is_built_in(run.experiment):
        yield from _reject_first_outlier(run, update)
    if is_site(update.client):
        run.rest.count(record, run.admission.changes.is_new_in(record), now)
        if not run.rules.is_masked:
            run.suspects.count(update, record, run.buffer.model)
        yield from run.admission.changes.count(record, run.version + 1)
    yield Hold(update.update_id)
    run.dispatcher.counted(update)
    rounds.note_time(run, update, now)
    run.turns.note_contribution(update, run.version)
    rounds.note_answer(run, update, now)
    run.failures.end_row()
    yield from run.worker_failures.succeeded(update, now)
    run.buffer.add(update, record)
    _note_training(run, update, is_usable=True, now=now)
    run.timers.hold(now)
    if now >= versions.due_at(run):
        yield from versions.close_buffer(run, "strategy", now)


def has_answered(run: Run, site: str) -> bool:
    """Returns whether this site has nothing to train until another version is published."""
    has_its_sum = run.rules.is_masked and site in run.buffer.held.clients
    return has_its_sum or run.admission.residents.get(site) == run.version


def possible_updates(run: Run) -> float:
    """Returns at most how many more updates the open buffer can get, if all absent and failed
    clients return.
    """
    out = run.roster.among_any("declined", "finished")
    counts_once = run.rules.is_masked or run.experiment.has_site_rounds
    # An update from each base version since the site's last one may be on its way.
    return run.turns.possible_updates() + sum(
        1 if counts_once else run.version - run.admission.residents.get(site, -1)
        for site in run.experiment.residents
        if site not in out and not has_answered(run, site)
    )


def _reject(run: Run, update: ClientUpdate, reason: str, now: float) -> Iterator[Effect]:
    detail = run.admission.misfit(update, run.buffer) if reason == "wrong_shape" else ""
    if reason == "other_columns":
        detail = run.admission.columns.misfit(update)
    if reason == "changed_integers":
        name = changed_integers(update.tensors, run.buffer.model).partition("/")[2]
        detail = (
            f"the client changes {name or 'an array'}, whose integers or booleans have no mean. "
            "Give it floats, let each client keep its own, or write a strategy that combines them"
        )
    yield Reject(update.update_id, reason, detail)
    if reason in OF_THE_TRAINING or reason in OF_THEIR_TIME:
        rounds.note_time(run, update, now)
        _note_training(run, update, is_usable=reason in OF_THEIR_TIME, now=now)
    if reason in OF_THE_TRAINING:
        why = f"{reason}, {detail or REASONS[reason]}{ADVICE.get(reason, '')}"
        yield from failures.handle_unusable(run, update, why, now)
    else:
        run.turns.close(update.update_id)


def _note_training(run: Run, update: ClientUpdate, is_usable: bool, now: float) -> None:
    """Note that a training has ended with an update, whether or not this update counts."""
    client = update.client
    run.liveness.hangs.answered(client, update.train_s, now)
    run.timers.await_trainings(now)
    run.turns.count_training(update)
    if is_site(client):
        run.rest.note_training(client)
        is_newest = is_usable and update.base_version == run.version
        is_done = is_newest or has_answered(run, client)
        run.liveness.answers(client, update.base_version, run.version, now, is_done)
    else:
        run.turns.end_quarantine(client)


def _reject_first_outlier(run: Run, update: ClientUpdate) -> Iterator[Effect]:
    client = run.admission.exposed_by(update, run.buffer)
    if client is None:
        return
    yield save_buffer(run)
    yield RejectBuffer(client, "too_long")
    run.buffer.discard()
    run.turns.take_back(client)
    if run.admission.residents.pop(client, None) is not None:
        run.roster.move(client, "release")
        run.roster.move(client, "fail")

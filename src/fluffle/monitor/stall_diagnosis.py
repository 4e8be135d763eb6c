"""Why a run does not progress, in one sentence, for ``fluffle status`` and the live page."""

import socket
import time
from collections.abc import Mapping

from fluffle.aggregator.ledger.run_life import Life
from fluffle.base.durations import seconds_unit
from fluffle.base.errors import printable
from fluffle.schemas import Experiment
from fluffle.schemas.hang_timeout import DISPLAY_WARNING_S, hang_timeout_s
from fluffle.schemas.wire.rejection_reasons import REASONS
from fluffle.schemas.wire.run_status import HELD, RESTS, SITE_REPORTED_S, RunStatus

#: If a disk has less free space than this, in bytes, the disk counts as full.
_LEAST = 1024 * 1024
#: Fewer failures or rejections than this explain nothing.
_SEVERAL = 3
#: From this share of its time on, a leader with waiting updates is the bottleneck.
_BUSY = 0.7
#: The reason to reject a message that an earlier run has left in the queue.
_LEFTOVER = "unknown_run"
#: For each word of a run that nobody leads: what has happened to the aggregator, and when.
_WITHOUT_LEADER = {
    "stopped": "The run was stopped. Unless you did that, the last line of its log says why.",
    "interrupted": (
        "The aggregator is gone since {}, and its log may name no reason: it was killed (kill -9, "
        "or full memory), or its machine went down or was cut off."
    ),
    "silent": (
        "The aggregator is silent since {}, but its process is still there. It is suspended, "
        "hangs, or needs long for one step."
    ),
}
#: For readers who hear the aggregator only through the broker.
_OR_BLOCKED = "Or RabbitMQ has no memory or disk space left, and passes on no messages."
#: A sentence names at most so many workers.
_NAMED = 5
_REMEDIES = {
    "fold": "adding up updates. Use a faster CPU, a simpler strategy, or fewer workers",
    "commit": "storing versions. Use a faster disk, or more updates for each version",
    "publish": "publishing versions. Use a faster network, or more updates for each version",
}


def why_no_room(free: int, needed: int) -> str:
    """Returns what to do if the disk has no room for another version; "" if there is room.

    free, needed: the free space and the size of a version, in bytes.
    """
    if free >= max(needed, _LEAST):
        return ""
    return (
        "The disk of the run folder is full. Delete or move old run folders, but no file of this "
        "run. If the aggregator has stopped, start it again with the same command."
    )


def why_nobody_leads(life: Life) -> str:
    """Returns what has become of an unfinished run's aggregator, and how the run continues; "" if
    it leads. The text may end with ``resume_command_of``.
    """
    if life.word not in _WITHOUT_LEADER:
        return ""
    since = time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(life.heard_at))
    cause = _WITHOUT_LEADER[life.word].format(since)
    if life.lapse == "silent":
        return cause if life.leader else f"{cause} {_OR_BLOCKED}"
    if life.leader is None or not (command := resume_command_of(life)):
        return f"{cause} To continue the run, start it again with the same command or call."
    host = printable(life.leader.host, 100)
    where = "" if life.leader.host == socket.gethostname() else f" on {host}"
    return f"{cause} To continue the run{where}: {command}"


def resume_command_of(life: Life) -> str:
    """Returns the command that continues a run without a leader; "" if there is none."""
    is_led = life.word in ("running", "silent")
    command = life.leader.command if life.leader and not is_led else ""
    return command if command.isprintable() else ""


def why_no_progress(life: Life) -> str:
    """Returns what holds the run up now, and what the user can do; "" if nothing does."""
    return why_it_waits(life.live) if life.live else why_nobody_leads(life)


def why_no_curve(experiment: Experiment, is_virtual: bool) -> str:
    """Returns why a run has no evaluation, as part of a sentence."""
    if not experiment.evaluation.every_updates and not experiment.residents:
        return "nothing is evaluated, because evaluation.every_updates is 0"
    if is_virtual:
        return "no version has been evaluated"
    of_sites = ", and no site has shared its metrics" if experiment.residents else ""
    return f"no evaluator (fluffle evaluator) has measured a version{of_sites}"


def why_it_waits(live: RunStatus) -> str:
    """Returns what the run waits for, and what the user can do; "" if the run makes progress.

    live: the last state of the run that its leader has published.
    """
    if live.broker:
        return (
            f"The aggregator waits for RabbitMQ: {live.broker}. The run goes on by itself when "
            "the broker works again."
        )
    if live.ended or live.phase == "done":
        return ""
    if live.in_flight is None and live.phase == "initialising":
        return (
            "An evaluator or a site without a policy must make the weights of version 0, and the "
            "log names those that cannot. If there is none, start fluffle evaluator, or start the "
            "aggregator with --initial FILE."
        )
    if live.in_flight is None and not live.workers:
        return "No site is connected and ready to train. The sites' logs say why."
    if live.rests:
        return f"{HELD if live.is_held else RESTS} {live.missing_sites}".strip()
    trouble = _why_no_worker(live) or _why_failing(live) or _why_busy(live) or _why_silent(live)
    return f"{trouble} {live.missing_sites}".strip()


def lost_workers_text(live: RunStatus | None) -> str:
    """Returns which workers have lately vanished; "" if none has, or if nobody leads."""
    if live is None or not live.lost_workers:
        return ""
    names = sorted(printable(name, 80) for name in live.lost_workers[:_NAMED])
    *first, last = names + ["others"] * (len(live.lost_workers) > _NAMED)
    who = f"workers {', '.join(first)} and {last} are" if first else f"worker {last} is"
    return (
        f"The {who} gone without a goodbye. A process was killed (kill -9, or full memory), or a "
        "machine went down or was cut off."
    )


def connected_text(live: RunStatus | None) -> str:
    """Returns how many workers and sites are there; "" if that is unknown."""
    if live is None or live.virtual or live.broker:
        return ""
    sites = live.workers - live.pooled_workers
    has_pool = live.in_flight is not None
    counts = [(live.pooled_workers, "worker", has_pool), (sites, "site", sites or not has_pool)]
    return ", ".join(f"{n} {noun}{'s' * (n != 1)}" for n, noun, is_shown in counts if is_shown)


def _why_no_worker(live: RunStatus) -> str:
    waiting = live.depths.get("assignments")
    is_unserved = waiting is not None and waiting.consumers == 0
    if live.in_flight and is_unserved and not live.pooled_workers:
        return (
            "No worker is connected, so no client trains. Start a worker with: fluffle worker. If "
            "a worker has ended with exit code 137 or -9, this worker had no memory left: use "
            "fewer --slots, or with one slot a smaller training.batch_size."
        )
    oldest = max((turn.for_s for turn in live.turns), default=0.0)
    has_started = any(turn.worker for turn in live.turns)
    if oldest > DISPLAY_WARNING_S and not live.virtual and not has_started:
        return (
            f"{live.in_flight} turns wait, but no worker has started any of them. The workers' "
            "logs may name the reason."
        )
    return ""


def _why_failing(live: RunStatus) -> str:
    if live.failed_in_a_row < _SEVERAL:
        return ""
    return f"The last {live.failed_in_a_row} trainings have failed. The last reason: {live.failure}"


def _why_busy(live: RunStatus) -> str:
    updates = live.depths.get("updates")
    share = min(1.0, sum(live.busy.values()))
    if live.virtual or share < _BUSY or updates is None or not updates.ready:
        return ""
    remedy = _REMEDIES.get(max(live.busy, key=live.busy.__getitem__), "other work")
    return (
        f"The aggregator is the bottleneck: {updates.ready} updates wait, and it works "
        f"{share:.0%} of the time, mostly on {remedy}."
    )


def _why_silent(live: RunStatus) -> str:
    timeout_s = hang_timeout_s([live.longest_pause_s], DISPLAY_WARNING_S)
    if live.in_flight is not None or live.pause_s < timeout_s:
        return ""
    if live.buffered and live.missing_sites:
        return ""  # some sites have answered, and the leader names the others
    if any(live.at - site.heard_at < SITE_REPORTED_S for site in live.present):
        return ""  # a site is at work
    by, unit = seconds_unit(live.pause_s)
    return (
        f"No site has answered for {live.pause_s / by:.0f} {unit}. The sites have stopped, cannot "
        "reach the broker, or are still training. Their logs say which."
    )


def rejected_text(rejected: Mapping[str, int]) -> str:
    """Returns the number of rejected messages, and of those that are normal in a run."""
    harmless = {"late": "came too late", _LEFTOVER: "left over from another run"}
    parts = [f"{rejected[why]} {words}" for why, words in harmless.items() if rejected.get(why)]
    more = f" ({', '.join(parts)})" if parts else ""
    return f"{sum(rejected.values())} rejected{more}"


def why_rejected(counted: int, rejected: Mapping[str, int]) -> str:
    """If several updates were rejected, and more than were counted, returns the most common
    reason; otherwise "". Messages of other runs say nothing about this run.
    """
    rejected = {reason: times for reason, times in rejected.items() if reason != _LEFTOVER}
    total = sum(rejected.values())
    if total <= counted or total < _SEVERAL:
        return ""
    reason = max(rejected, key=rejected.__getitem__)
    meaning = REASONS.get(reason, "unknown reason")
    return (
        f"{total} of {total + counted} updates were rejected. The most common reason is {reason}: "
        f"{meaning}."
    )

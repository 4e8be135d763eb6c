"""Reads one run for the live page, as one object of limited size.

Each time, only new records are read, so the cost does not grow with the run. This module writes
nothing and reads no weights.
"""

import logging
import math
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from heapq import nlargest
from pathlib import Path
from typing import Any

from fluffle.aggregator.ledger import view
from fluffle.aggregator.ledger.client_rows import CLIENTS, stored_names
from fluffle.aggregator.ledger.corruption_checks import STUMBLES
from fluffle.aggregator.ledger.experiment_and_environment import training_devices
from fluffle.aggregator.ledger.facts.link_limit import link_advice
from fluffle.aggregator.ledger.facts.quality_decline import decline_of
from fluffle.aggregator.ledger.facts.result import RESULT, earlier_result
from fluffle.aggregator.ledger.facts.sites import Site, results_since
from fluffle.aggregator.ledger.facts.totals import uncounted_by_staleness
from fluffle.aggregator.ledger.facts.worker_totals import WorkerTotals, add_work
from fluffle.aggregator.ledger.leader_file import last_leader
from fluffle.aggregator.ledger.reader import LEDGER, LedgerReader, NoRun
from fluffle.aggregator.ledger.run_life import Life, Recorded, life_in
from fluffle.base.errors import describe
from fluffle.config.differences import truncate
from fluffle.monitor.evaluation_warnings import evaluation_warnings
from fluffle.monitor.live.timeline import timeline_of
from fluffle.monitor.machine_table import machine_table, machine_warnings
from fluffle.monitor.site_table import site_alerts
from fluffle.monitor.stall_diagnosis import (
    lost_workers_text,
    resume_command_of,
    why_no_curve,
    why_no_progress,
    why_rejected,
)
from fluffle.monitor.throughput import ends_by_time, expected_end
from fluffle.schemas import UserError
from fluffle.schemas.messages import VALIDATION
from fluffle.schemas.metrics.client_spread import CLIENT
from fluffle.schemas.metrics.criterion import Criterion
from fluffle.schemas.settings import ENDLESS
from fluffle.schemas.wire.rejection_reasons import REASONS as MEANINGS
from fluffle.schemas.wire.run_status import RunStatus

_log = logging.getLogger(__name__)

#: For one object: the maximum numbers of points in a curve, metrics, metrics of a site, table
#: rows, bars and reasons.
POINTS = 240
METRICS = 4
SITE_METRICS = 2
ROWS = 20
BARS = 20
REASONS = 12
#: The maximum length of a name and of a sentence.
_NAME = 80
_TEXT = 240
#: The columns of the table of recent updates, and their names on the page.
_RECENT = {
    "client": "client",
    "worker": "worker",
    "base_version": "base",
    "version": "version",
    "staleness": "staleness",
    "examples": "examples",
    "train_s": "train_s",
}
#: The facts about a run that are passed to the page unchanged.
_AS_THEY_ARE = (
    "run_id",
    "virtual",
    "diverged_at",
    "version",
    "epoch",
    "elapsed_s",
    "made_at",
    "pace_s",
    "buffered",
    "closed_by",
    "counted",
    "duplicates",
    "dropouts",
    "failures",
    "train_fraction",
    "bytes_up",
    "bytes_down",
)


class RunReading:
    """Reads the state of one run from its folder, again and again. Not thread-safe."""

    def __init__(self, folder: Path, label: str) -> None:
        """``label``: the run's name on the page."""
        self.label = label
        #: Why the ledger cannot be read now; empty if it can.
        self.unreadable = ""
        self._folder = folder
        self._seen: tuple[int, ...] = ()
        self._now: tuple[dict[str, Any], Recorded] | None = None
        self._leader: tuple[str, int] | None = None
        self._names: dict[str, str] = {}
        self._names_seen: tuple[int, ...] = ()
        self._forget()

    def _forget(self) -> None:
        """Read the run from its start again."""
        self._facts: view.RunFacts | None = None
        self._workers: dict[str, WorkerTotals] = {}
        #: Version -> (seconds into the run, metrics) of its newest evaluation.
        self._evaluated: dict[int, tuple[float, dict[str, Any]]] = {}
        #: The same for each site that has a row, and the curves that are made from it.
        self._at_sites: dict[str, dict[int, tuple[float, dict[str, Any]]]] = {}
        self._site_curves: dict[str, list[dict[str, Any]]] = {}
        self._decline = ""

    def look(self) -> dict[str, Any] | None:
        """Returns the run's current state, or None before there is a readable run.

        If the ledger cannot be read now, for example while it is moved, the last state stays.
        """
        seen = self._signature(LEDGER, f"{LEDGER}-wal")
        if seen and (seen := seen + self._signature(CLIENTS, RESULT)) != self._seen:
            try:
                with view.open_ledger(self._folder) as ledger:
                    self._now = self._read(ledger), Recorded.of(ledger)
                self._seen, self.unreadable = seen, ""
            except NoRun:
                self.unreadable = ""  # the run does not exist yet, or its folder was moved
            except (UserError, *STUMBLES) as error:  # the page still shows the other runs
                self._seen = seen
                self.unreadable = describe(error, 2 * _TEXT)
                _log.warning("%s cannot be shown: %s", self._folder, self.unreadable)
        if self._now is None:
            return None
        facts, recorded = self._now
        life = life_in(self._folder, recorded)
        state = life_for_page(life)
        return {
            **facts,
            **state,
            "notices": [*state["notices"], *facts["notices"]],
            "trained_on": [_cut(device, _TEXT) for device in training_devices(self._folder)],
            "workers": self._worker_rows(life.live),
            "sites": self._site_rows(life.live),
        }

    def _signature(self, *names: str) -> tuple[int, ...]:
        """Returns values that change whenever these files change."""
        found: list[int] = []
        for name in names:
            with suppress(OSError):
                stat = (self._folder / name).stat()
                found += [stat.st_mtime_ns, stat.st_size, stat.st_mode]
        return tuple(found)

    def _continues(self, ledger: LedgerReader) -> bool:
        """Returns whether the ledger still has all that was read. A new leader may begin at an
        earlier checkpoint or backup, or another run.
        """
        known = self._leader
        if leader := last_leader(self._folder):
            self._leader = leader.host, leader.pid
        before = self._facts
        if before is None or known != self._leader:
            return False
        stamp = ledger.meta["run_id"], int(ledger.meta["epoch"])
        return stamp == (before.run_id, before.epoch) and before.version <= ledger.latest_version()

    def _name_of(self, client: str) -> str:
        return self._names.get(client) or _cut(client)

    def _read(self, ledger: LedgerReader) -> dict[str, Any]:
        if not self._continues(ledger):
            self._forget()
        if (seen := self._signature(CLIENTS)) != self._names_seen:
            self._names, self._names_seen = stored_names(self._folder), seen
        before = self._facts
        now = view.read_run_facts(ledger, before)
        evaluated = view.evaluations_since(ledger, before)
        self._workers = add_work(ledger, self._workers, before.last_update if before else 0)
        self._evaluated |= evaluated
        self._facts = now
        if evaluated or now.lapse or now.status != "running":
            self._decline = str(decline_of(ledger) or "")
        self._site_curves = {site.name: self._curves_of(site, ledger) for site in self._sites()}
        reasons = [*now.rejected.items()]  # the most frequent come first
        settings = now.experiment
        left = max(0, expected_end(settings.experiment, now.version, now.elapsed_s) - now.version)
        by_time = ends_by_time(settings.experiment, now.version, now.elapsed_s)
        best_by, result = settings.experiment.best_by, earlier_result(ledger)
        timeline = timeline_of(ledger, now)
        for client in timeline["clients"]:
            client["name"] = self._name_of(client["id"])
        recorded = Counter({staleness: one.updates for staleness, one in now.by_staleness.items()})
        counted = recorded - uncounted_by_staleness(ledger)
        recent = [
            dict(zip(_RECENT.values(), row, strict=True))
            for row in view.updates(ledger, [*_RECENT], "newest", ROWS)
        ]
        found = {
            **{name: getattr(now, name) for name in _AS_THEY_ARE},
            "label": self.label,
            "name": settings.experiment.name,
            "strategy": settings.aggregation.strategy,
            "task": settings.task.name,
            "mode": settings.participation.mode,
            "detail": _cut(now.detail, 2 * _TEXT),
            "notices": [["warn", text] for text in self._warnings(ledger, now) if text],
            "why_no_curve": why_no_curve(settings, now.virtual),
            "of_versions": settings.experiment.versions,
            **({"of_minutes": settings.experiment.max_minutes} if by_time else {}),
            "run_started": float(now.run_started),
            "left_s": None if now.pace_s is None or left > ENDLESS / 2 else now.pace_s * left,
            "clients": settings.task.clients,
            "concurrency": settings.participation.concurrency,
            "trigger": "round" if settings.has_grace else settings.aggregation.trigger,
            "quorum": settings.quorum,
            "rejected": [[_cut(why, _TEXT), times] for why, times in reasons[:REASONS]],
            "meanings": {why: MEANINGS[why] for why, _ in reasons[:REASONS] if why in MEANINGS},
            "rejected_more": sum(times for _, times in reasons[REASONS:]),
            "staleness": _bars(counted),
            "mean_staleness": _mean(counted),
            "result_version": result and result[0],
            "curves": curves_of(self._evaluated, best_by, now.diverged_at, result),
            "timeline": timeline,
            "recent": [
                {name: _finite(value) for name, value in row.items()}
                | {"client": self._name_of(row["client"]), "worker": _cut(row["worker"])}
                for row in recent
            ],
            "workers_more": max(0, len(self._workers) - ROWS),
            "machines": self._machines(ledger),
            "sites_more": max(0, len(now.sites) - ROWS),
            "failed": [
                [self._name_of(client), _cut(worker), _cut(reason, _TEXT), at]
                for client, worker, reason, at in view.newest_failures(ledger, 5)
            ],
        }
        return {name: _finite(value) for name, value in found.items()}

    def _warnings(self, ledger: LedgerReader, now: view.RunFacts) -> list[str]:
        """Returns what ``fluffle status`` warns of, too."""
        of_sites = [alert for site in now.sites for alert in site_alerts(site)]
        # A site's own sentence says more about the same rejections.
        rejected = "" if now.sites else why_rejected(now.counted, now.rejected)
        decline = self._decline if now.diverged_at is None else ""
        return [*evaluation_warnings(ledger), decline, rejected, *of_sites[:ROWS]]

    def _machines(self, ledger: LedgerReader) -> dict[str, Any] | None:
        """Returns the table by machine as text; None if the run has no such table."""
        rows = [one.row() for one in view.read_machines(ledger, self._workers)]
        facts = {"machines": rows, "slow_link": link_advice(ledger, self._workers)}
        if (table := machine_table(rows, ROWS)) is None:
            return None
        return {
            "columns": [[column.title, column.is_number] for column in table.columns],
            "rows": [[_cut(str(cell)) for cell in row] for row in table.rows],
            "caption": table.caption,
            "warnings": [text for _, text in machine_warnings(facts)],
        }

    def _worker_rows(self, live: RunStatus | None) -> list[dict[str, Any]]:
        """Returns the present workers, then the others, each by its last message."""
        sites = {site.name for site in self._facts.sites} if self._facts else set()
        said = live.present if live else ()
        here = {one.name: one for one in said if one.name not in sites}
        heard = {
            name: worker.made_at or 0.0
            for name, worker in self._workers.items()
            if name not in sites
        }
        for name, present in here.items():
            heard[name] = max(heard.get(name, 0.0), present.heard_at)
        newest = nlargest(ROWS, heard.items(), key=lambda one: (one[0] in here, one[1]))
        rows = []
        for name, seen_at in newest:
            worker = self._workers.get(name, WorkerTotals())
            one = here.get(name)
            mean = worker.train_s / worker.updates if worker.updates else None
            rows.append(
                {
                    "name": _cut(name),
                    "updates": worker.updates,
                    "seen_at": seen_at or None,
                    "train_s": mean,
                    "version": worker.version,
                    "slots": one.slots if one else None,
                    "trained_on": _cut(one.trained_on, _TEXT) if one else "",
                }
            )
        return rows

    def _sites(self) -> list[Site]:
        """Returns the sites that have a row. Those that are far from the others come first."""
        sites = self._facts.sites if self._facts else []
        return sorted(sites, key=lambda site: not site.far)[:ROWS]

    def _curves_of(self, site: Site, ledger: LedgerReader) -> list[dict[str, Any]]:
        known = self._at_sites.setdefault(site.name, {})
        known |= results_since(ledger, site.name, max(known, default=0))
        return curves_of(known, ledger.best_by)[:SITE_METRICS]

    def _site_rows(self, live: RunStatus | None) -> list[dict[str, Any]]:
        heard = {one.name: one.heard_at for one in live.present} if live else {}
        return [
            {
                "name": _cut(site.label),
                "version": site.version,
                "counted": site.counted,
                "failed": site.failed,
                "rejected": site.rejected,
                "seen_at": max(site.seen_at or 0.0, heard.get(site.name, 0.0)) or None,
                "evaluated_version": site.evaluated_version,
                "held_out": site.held_out,
                "far": site.far,
                "curves": self._site_curves.get(site.name, []),
            }
            for site in self._sites()
        ]


def life_for_page(life: Life, shift_s: float = 0.0) -> dict[str, Any]:
    """Returns all that the page shows of the present: the status, the notices, and the leader's
    snapshot unless it is outdated. shift_s: how far the leader's clock is behind this machine's.
    """
    live = life.live
    rests = bool(live and live.rests)
    cause = why_no_progress(life)
    command = resume_command_of(life)
    kind = "calm" if rests else "bad" if life.lapse == "interrupted" else "warn"
    notices = [
        [kind, cause.removesuffix(command), command],
        ["warn", lost_workers_text(live)],
        ["warn", live.missing_evaluator if live else ""],
    ]
    return {
        "status": "resting" if rests else life.word,
        "is_held_up": bool(cause),
        "heard_at": life.heard_at,
        "notices": [notice for notice in notices if notice[1]],
        "live": live and _snapshot_for_page(live, shift_s),
    }


def _snapshot_for_page(live: RunStatus, shift_s: float) -> dict[str, Any]:
    turns = live.in_flight or 0
    queue = live.depths.get("assignments")
    # The queue was counted earlier than the turns, and may hold a turn twice.
    waiting = min(queue.ready, turns - sum(bool(t.worker) for t in live.turns)) if queue else 0
    is_unserved = queue is not None and queue.consumers == 0 and not live.pooled_workers
    return {
        **live.model_dump(exclude={"turns", "present", "health", "lost_workers"}),
        "health": [{"name": _cut(site), **dict(one)} for site, one in live.health.items()][:ROWS],
        "at": live.at + shift_s,
        "waiting": turns if is_unserved else waiting,
        "transfers": [[_cut(name), _cut(text, _TEXT)] for name, text in live.transfers.items()],
        "turns": [
            [t.client, t.version, t.for_s, _cut(t.worker or ""), _cut(t.name or t.client)]
            for t in live.turns
        ],
        "present": [
            [_cut(one.name), one.slots, one.heard_at + shift_s, _cut(one.trained_on, _TEXT)]
            for one in live.present
        ],
    }


def curves_of(
    evaluated: Mapping[int, tuple[float, Mapping[str, Any]]],
    best_by: str | None = None,
    diverged_at: int | None = None,
    result: tuple[int, Mapping[str, Any]] | None = None,
) -> list[dict[str, Any]]:
    """Returns a curve for each metric: ``points`` of (version, seconds into the run, value), and
    the point that stands for the run, ``shown``. It is None if the result lacks this metric.

    evaluated: version -> (seconds into the run, metrics). best_by: as in the experiment. The
    metric that decides comes first. diverged_at: from this version on, an evaluation lacks a
    metric because it was not finite, so the value is None. result: as ``earlier_result`` returns
    it. Without one, the newest point is shown.
    """
    order = sorted(evaluated.items())
    names = dict.fromkeys(name for _, (_, metrics) in order[-1:] for name in metrics)
    if diverged_at is not None:
        earlier = [metrics for version, (_, metrics) in order if version < diverged_at]
        lost = dict.fromkeys(earlier[-1] if earlier else ["loss"])
        names = lost | names
        order = [(v, (at, m if v < diverged_at else {**lost, **m})) for v, (at, m) in order]
    # Metrics that were measured during the whole run come first: those on validation examples.
    usual = (f"{VALIDATION}accuracy", f"{VALIDATION}loss", "accuracy", "loss")
    deciding = [part + name for part in (VALIDATION, "") for name in _deciding(best_by)]
    first = [name for name in dict.fromkeys([*deciding, *usual]) if name in names]
    others = [n for n in names if n not in first and not n.startswith(CLIENT)]
    curves = []
    for name in [*first, *others][:METRICS]:
        points = [[v, at, metrics[name]] for v, (at, metrics) in order if name in metrics]
        shown = points[-1] if result is None else _point_of(result, name, evaluated)
        kept = _finite(_thinned(points))
        curves.append({"name": _cut(name), "points": kept, "shown": _finite(shown)})
    return curves


def _point_of(
    result: tuple[int, Mapping[str, Any]], name: str, evaluated: Mapping[int, tuple[float, Any]]
) -> list[Any] | None:
    version, metrics = result
    # A reader of the broker may have missed the version's own evaluation.
    at, _ = evaluated[min(evaluated, key=lambda other: abs(other - version))]
    return [version, at, metrics[name]] if name in metrics else None


def _deciding(best_by: str | None) -> tuple[str, ...]:
    try:
        return Criterion.of(best_by).names if best_by else ()
    except ValueError:  # the text has come from a broker, perhaps from a later release
        return ()


def _bars(by_staleness: Counter[int]) -> list[int]:
    """Returns the number of updates by staleness. The last bar includes all larger values."""
    bars = [0] * min(BARS, max(by_staleness, default=-1) + 1)
    for staleness, updates in by_staleness.items():
        bars[min(staleness, BARS - 1)] += updates
    return bars


def _mean(by_staleness: Counter[int]) -> float | None:
    total = sum(staleness * updates for staleness, updates in by_staleness.items())
    return total / by_staleness.total() if by_staleness else None


def _thinned(points: list[Any]) -> list[Any]:
    """Returns at most ``POINTS`` of the points, evenly spaced, with the first and the last."""
    if len(points) <= POINTS:
        return points
    last = len(points) - 1
    return [points[round(i * last / (POINTS - 1))] for i in range(POINTS)]


def _cut(text: str, most: int = _NAME) -> str:
    return truncate(text, most)


def _finite(value: Any) -> Any:
    """Returns the value, or None for a number that JSON cannot represent."""
    if isinstance(value, list):
        return [_finite(one) for one in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value

"""Keeps the model that a machine uses at one stable path (``fluffle.base.linked_folder``).

The folder has the files of ``model_store`` and ``version.json``. A version replaces the model
unless it is clearly worse on the recent held-out rows. A model of another architecture or encoding
cannot be measured, so its stored results stand in. Without a model, the version is compared with
untrained weights. The files follow a decision within seconds. While better versions keep coming,
they follow more rarely if writing them takes long.
"""

import json
import logging
import math
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import describe
from fluffle.base.linked_folder import replacing_folder
from fluffle.schemas import Plan, Tensors, UserError
from fluffle.schemas.codec import iter_pack, unpack
from fluffle.schemas.metrics.criterion import RISES, Criterion, metric_text
from fluffle.schemas.tensors import model_groups, spec
from fluffle.site.measurements.held_out_metrics import HeldOut
from fluffle.site.service.personal_states import has_separate_model
from fluffle.site.training_process.copy_model_files import copy_model
from fluffle.site.training_process.process import ChildLost, TaskFailed
from fluffle.site.training_process.protocol import Save
from fluffle.site.training_process.task_proxy import TaskProxy
from fluffle.site.training_process.trainer_proxy import TrainerProxy
from fluffle.worker.services.turn_answers import defined_metrics
from fluffle.worker.training.algorithms.registry import own_model
from fluffle.worker.training.interface import Scope

_log = logging.getLogger(__name__)

#: The link's name in a site's folder, or that of the folder of links in ``--state``.
CURRENT = "current"
_FACTS = "version.json"
#: The weights and the state as Fluffle has them, for the comparisons after a restart.
_WEIGHTS = ".weights.msgpack"
_STATE = "state/"
#: A metric that is worse by less than the first share is never clearly worse, and by more than the
#: second it always is. In between, Student's t over groups of rows decides, one-sided at 97.5 %.
_SLIGHTLY, _GROSSLY = 0.05, 1.0
_GROUPS, _T = 10, 2.262
#: The shortest time in seconds between two writings, and their largest share of the time.
_WRITE_EVERY_S, _WRITING_SHARE = 5.0, 0.1
_SAID_EVERY_S = 3600.0

Rows = NDArray[np.int32]


class Verdict(NamedTuple):
    """The fields of ``Evaluation`` with these names."""

    version_in_use: int | None = None
    compared_version: int | None = None
    compared_metrics: dict[str, float] | None = None


@dataclass
class Version:
    """A version, with what the site keeps for it."""

    #: "" for untrained weights.
    run_id: str
    number: int
    weights: Tensors
    state: Tensors | None = None
    #: The metrics on the present rows: on all (False), and on the recent ones (True).
    measured: dict[bool, Mapping[str, float]] = field(default_factory=dict)
    #: The least by which another version was clearly worse on these rows. It saves further tests.
    clear_loss: float = math.inf
    #: The results with which its files were written.
    stored: Mapping[str, float] = field(default_factory=dict)
    #: ``task.encoding`` of its run.
    encoding: str | None = None

    def metrics_on(self, trainer: TrainerProxy, rows: Rows | None) -> Mapping[str, float]:
        """Measure the model that the files have. rows: None stands for all."""
        weights = self.weights
        if not weights:  # of another architecture
            return self.stored
        if has_separate_model(trainer.plan) and self.state:
            weights = own_model(trainer.plan, self.state, weights)
        scope = Scope(self.number, at_site=True, state=self.state, test_indices=rows)
        return trainer.evaluate(weights, scope)[0]


class CurrentModel:
    """Judges versions, and writes those that pass."""

    def __init__(self, link: Path) -> None:
        self.link = link
        self._in_use: Version | None = None
        self._recent: Rows | None = None
        #: How much worse the model is than the best one on the present rows. Without this sum, many
        #: small steps could ruin it.
        self._lost = 0.0
        #: The results with which the model in use has yet to be written.
        self._unwritten: dict[str, Any] | None = None
        self._write_at = 0.0
        #: When the model was replaced, unless the site has tried to write it since.
        self._replaced_at = math.inf
        #: While the site reads other columns, it would misjudge versions and misname their inputs.
        self.is_frozen = False
        #: The run and the version of the files, if there are any.
        self._written: tuple[str, int] | None = None
        with suppress(OSError, ValueError, KeyError):
            facts = json.loads((link / _FACTS).read_bytes())
            self._written = facts["run_id"], facts["version"]

    def health_in(self, run_id: str) -> dict[str, int]:
        """Returns the fields of ``SiteHealth`` that say which model the files have."""
        if self._written is None:
            return {}
        run, version = self._written
        return {"version_in_use": version} if run == run_id else {"keeps_earlier_model": True}

    def on_new_rows(self, recent: Rows | None) -> None:
        """Forget all results. recent: the indices of the recent held-out rows, unless all are."""
        self._recent = recent
        self._lost = 0.0
        if self._in_use is not None:
            self._in_use = replace(self._in_use, measured={}, clear_loss=math.inf)

    def judge(self, trainer: TrainerProxy, new: Version, measured: HeldOut) -> Verdict:
        """Use this version from now on, unless it is clearly worse. measured: its results on all
        held-out rows. Raises: Interrupted, ChildLost.
        """
        name = next((one for one in ("loss", *RISES) if one in measured.metrics), None)
        if name is None and new.number == 1:
            self._say(
                logging.INFO, "versions cannot be checked without a loss on held-out examples"
            )
        if name is None or not new.number or self.is_frozen:  # version 0 has learnt nothing
            return Verdict()
        new = replace(new, weights=model_groups(new.weights))
        if not has_separate_model(trainer.plan):
            new.measured[False] = measured.metrics
        try:
            old = self._comparable(trainer, new, name)
            compared = defined_metrics(self._metrics(trainer, old, recent=False))
            why = self._why_worse(trainer, Criterion.of(name), new, old, measured.examples)
            metrics = self._metrics(trainer, new, recent=False)
        except ChildLost:
            raise
        except TaskFailed as error:
            self._say(logging.WARNING, f"version {new.number} cannot be compared: {error}")
            return Verdict()
        is_of_run = old.run_id == new.run_id
        if why:
            self._say(logging.INFO, f"version {new.number} is clearly worse here: {why}")
        else:
            self._use(new, measured.examples, metrics)
        number = new.number if not why else old.number if is_of_run else 0
        is_pair = is_of_run and old.number != new.number and not has_separate_model(trainer.plan)
        return Verdict(number, old.number, compared) if is_pair else Verdict(number)

    def take(self, new: Version, measured: HeldOut) -> Verdict:
        """Use this version from now on, however good it is."""
        if self.is_frozen:
            return Verdict()
        _log.info(f"the run is held at version {new.number}, so this machine uses it")
        self._lost = self._write_at = 0.0
        new = replace(new, weights=model_groups(new.weights))
        self._use(new, measured.examples, measured.metrics)
        return Verdict(new.number)

    def _use(self, new: Version, examples: int, metrics: Mapping[str, float]) -> None:
        self._in_use, self._replaced_at = new, time.monotonic()
        self._unwritten = {
            "held_out_examples": examples or None,
            "metrics": defined_metrics(metrics),
        }

    def write(self, task: TaskProxy, now: bool = False) -> bool:
        """Update the files if that is due, and return whether it was. now: without a pause."""
        started = time.monotonic()
        version, facts, plan = self._in_use, self._unwritten, task.opened
        due = min(self._write_at, self._replaced_at + _WRITE_EVERY_S)  # no better one may come
        if not (version and facts and plan) or (started < due and not now):
            return False
        if self.is_frozen:
            return False
        is_first = not self.link.exists()
        try:
            with replacing_folder(self.link) as folder:
                _write(task, plan, version, facts, folder)
            self._unwritten, self._written = None, (version.run_id, version.number)
            if is_first:
                _log.info(f"this machine's model is in {self.link}, and follows the run")
        except (UserError, OSError) as error:
            self._say(
                logging.WARNING, f"version {version.number} cannot be written: {describe(error)}"
            )
        seconds, self._replaced_at = time.monotonic() - started, math.inf
        self._write_at = started + max(_WRITE_EVERY_S, seconds / _WRITING_SHARE)
        return True

    def end_run(self, task: TaskProxy) -> None:
        """Write the model, and free its memory."""
        self.write(task, now=True)
        self._in_use = self._unwritten = None

    def _comparable(self, trainer: TrainerProxy, new: Version, metric: str) -> Version:
        old = self._in_use or _read(self.link)
        if old and (spec(old.weights), old.encoding) != (spec(new.weights), new.encoding):
            old = replace(old, weights={}, state=None) if old.weights else old
            old = old if metric in old.stored else None
        old = old or Version("", 0, model_groups(trainer.initial()))
        self._in_use = old
        return old

    def _metrics(
        self, trainer: TrainerProxy, version: Version, recent: bool
    ) -> Mapping[str, float]:
        if recent not in version.measured:
            version.measured[recent] = version.metrics_on(trainer, self._recent if recent else None)
        return version.measured[recent]

    def _why_worse(
        self, trainer: TrainerProxy, by: Criterion, new: Version, old: Version, examples: int
    ) -> str:
        def loss(metrics: Mapping[str, float]) -> float:
            return -by.score(metrics.get(by.name, math.nan))

        rows: Rows | None = self._recent
        try:
            both = [self._metrics(trainer, one, rows is not None) for one in (new, old)]
        except ChildLost:
            raise
        except TaskFailed:  # an ArrayTask may be unable to measure only some rows
            rows = self._recent = None
            both = [self._metrics(trainer, one, False) for one in (new, old)]
        after, before = map(loss, both)
        lost = max(0.0, self._lost + after - before) if math.isfinite(before) else 0.0
        is_worse = not math.isfinite(after) or (after > before and lost > _SLIGHTLY * abs(before))
        rows = np.arange(examples, dtype=np.int32) if rows is None else rows
        is_doubtful = 0 < lost < min(_GROSSLY * abs(before), old.clear_loss)
        if is_worse and is_doubtful and len(rows) >= _GROUPS:
            with suppress(TaskFailed):
                differences = [
                    loss(new.metrics_on(trainer, group)) - loss(old.metrics_on(trainer, group))
                    for group in np.array_split(rows, _GROUPS)
                ]
                is_worse = not lost <= _T * np.std(differences, ddof=1) / math.sqrt(_GROUPS)
        if not is_worse:
            self._lost = lost
            return ""
        old.clear_loss = min(old.clear_loss, lost) if math.isfinite(after) else old.clear_loss
        values = [metric_text(by.name, by.score(-one)) for one in (after, before)]
        other = "the model in use" if old.run_id else "an untrained model"
        count = f"{len(rows):,} recent" if len(rows) else "the"
        found = f"its {by.name} on {count} held-out examples is {values[0]}"
        if not old.weights:
            remedy = "To use the new model anyway, delete the link and restart the site"
            return f"{found}, but {other} had {values[1]}. {remedy}"
        earlier = ", and an earlier one was better still" if self._lost else ""
        return f"{found}, but {other} has {values[1]}{earlier}"

    def _say(self, level: int, why: str) -> None:
        _log.log(
            level,
            f"{why.rstrip('.')}. So {self.link} stays as it is",
            extra={"kind": f"model stays {level}", "every_s": _SAID_EVERY_S},
        )


def _write(
    task: TaskProxy, plan: Plan, version: Version, results: dict[str, Any], folder: Path
) -> None:
    request = Save(weights=version.weights, state=version.state, is_best=False)
    saved = copy_model(partial(task.ask, plan), request, folder)
    facts = {
        "run_id": version.run_id,
        "version": version.number,
        "file": saved.name,
        "stored_at": datetime.now(UTC).isoformat(timespec="seconds"),
        "columns": saved.columns,
        "classes": saved.classes,
    }
    (folder / _FACTS).write_text(json.dumps(facts | results, indent=1) + "\n")
    state = {_STATE + name: array for name, array in (version.state or {}).items()}
    with (folder / _WEIGHTS).open("wb") as file:
        file.writelines(iter_pack({"encoding": version.encoding}, version.weights | state))


def _read(link: Path) -> Version | None:
    with suppress(OSError, ValueError, KeyError):
        facts = json.loads((link / _FACTS).read_bytes())
        head, found = unpack((link / _WEIGHTS).read_bytes())
        arrays = found or {}
        state = {k.removeprefix(_STATE): a for k, a in arrays.items() if k.startswith(_STATE)}
        version = Version(facts["run_id"], facts["version"], model_groups(arrays), state or None)
        return replace(version, stored=facts.get("metrics") or {}, encoding=head.get("encoding"))
    return None

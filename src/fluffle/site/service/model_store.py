"""Stores the result and the best version of a run at a site, ready to load, with a short report.

The files are::

    RUN_ID/model.keras     for a TorchTask: model.safetensors; for an ArrayTask: model.npz
                           (``training.save`` gives other names: ``engines/model_files.py``)
    RUN_ID/best.keras      the best version, if the run has one
    RUN_ID/model.encoding.json, best.encoding.json    if a reader has read the site's table
    RUN_ID/report.txt      for people
    RUN_ID/report.json     the same facts for programs; written last

The arrays in ``model.npz`` have the names of the task's ``weights()``. A site that was started with
``fluffle worker --client-id NAME`` stores these folders in ``models/NAME/`` in the folder of
``--state``.
"""

import json
import math
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from fluffle.base.durable_files import make_folders, replace_file
from fluffle.base.errors import printable
from fluffle.base.output_files import explain_os_errors
from fluffle.schemas import GlobalModel, Tensors, tensors_sha256
from fluffle.schemas.messages import ModelNotice
from fluffle.schemas.tensors import model_groups
from fluffle.schemas.wire.headers import BEST_TENSORS
from fluffle.site.measurements.contribution import Contribution, format_metric
from fluffle.site.measurements.held_out_metrics import HeldOut
from fluffle.site.measurements.local_baseline import Comparison
from fluffle.site.service.personal_states import has_separate_model
from fluffle.site.training_process.copy_model_files import copy_model
from fluffle.site.training_process.protocol import Save, Saved
from fluffle.site.training_process.task_proxy import Ask
from fluffle.worker.files.reading_summary import format_count

#: The folder for the models of all runs, in a site's folder.
MODELS = "models"
_REPORT = "report.json"
_TEXT = "report.txt"
#: The key of the comparison in the report.
_ALONE = "compared_with_alone"
_BEST = "best"
#: How a program loads each kind of file.
_LOADS = {
    "model.keras": 'keras.saving.load_model("model.keras")',
    "model.safetensors": 'model.load_state_dict(safetensors.torch.load_file("model.safetensors"))',
    "model.npz": 'dict(numpy.load("model.npz"))',
    "adapter": 'peft.PeftModel.from_pretrained(base, "adapter")',
    "trained.safetensors": (
        'model.load_state_dict(safetensors.torch.load_file("trained.safetensors"), strict=False)'
    ),
    "trained.npz": 'dict(numpy.load("trained.npz"))',
}


def weights_of(last: GlobalModel, version: int) -> Tensors:
    """Returns the tensors of the last version, or of the best one that has come with it."""
    prefix = "" if version == last.version else BEST_TENSORS
    return {k.removeprefix(prefix): a for k, a in last.tensors.items() if k.startswith(prefix)}


class ModelStore:
    """The place of one run's result at a site."""

    def __init__(self, models: Path, model: GlobalModel, version: int | None = None) -> None:
        """model: the last version. version: the result, if it is the best one in this message."""
        self.version = model.version if version is None else version
        self.folder = models / model.run.run_id
        self._model = model
        self._weights = model_groups(weights_of(model, self.version))
        self._sha256 = (
            model.sha256 if isinstance(model, ModelNotice) else tensors_sha256(self._weights)
        )

    def is_stored(self) -> bool:
        """Returns whether the site has this version. A run that was extended has a new one."""
        return bool(self._report())

    def is_compared(self) -> bool:
        """Returns whether the report of this version has the comparison with training alone."""
        return _ALONE in self._report()

    def add(self, comparison: Comparison) -> None:
        """Add the comparison to the stored report."""
        self._extend({_ALONE: comparison.facts()}, [*comparison.lines()])

    def lacks_best(self) -> bool:
        """Returns whether the site has this version, but not yet the best one."""
        report = self._any_report()
        return report.get("version") == self.version and _BEST not in report

    def add_best(
        self,
        ask: Ask,
        state: Tensors | None,
        version: int,
        weights: Tensors,
        metrics: Mapping[str, float],
    ) -> Path:
        """Write the best version, and add it to the report; returns its file."""
        with explain_os_errors(f"write the model to {self.folder}"):
            request = Save(weights=model_groups(weights), state=state, is_best=True)
            file = self.folder / copy_model(ask, request, self.folder).name
        facts = {"version": version, "file": file.name, "metrics": _finite(metrics)}
        values = "".join(
            f", {name} {format_metric(name, value)}" for name, value in metrics.items()
        )
        # A notice of this message has one hash for both versions.
        more = {_BEST: facts, "message_sha256": tensors_sha256(self._model.tensors)}
        self._extend(more, [f"The run's best version is {version}: {file.name}{values}"])
        return file

    def _extend(self, more: dict[str, Any], lines: list[str]) -> None:
        facts = self._report() | more
        with explain_os_errors(f"write the report in {self.folder}"):
            text = (self.folder / _TEXT).read_text(encoding="utf-8")
            replace_file(self.folder / _TEXT, "\n".join([text, *lines, ""]))
            replace_file(self.folder / _REPORT, json.dumps(facts, indent=1) + "\n")

    def _report(self) -> dict[str, Any]:
        """Returns the stored facts of this version; nothing if the site does not have it."""
        report = self._any_report()
        hashes = report.get("weights_sha256"), report.get("message_sha256")
        return report if self._sha256 in hashes else {}

    def _any_report(self) -> dict[str, Any]:
        with suppress(OSError, ValueError, TypeError):
            return dict(json.loads((self.folder / _REPORT).read_bytes()))
        return {}

    def store(
        self,
        ask: Ask,
        state: Tensors | None,
        measured: HeldOut,
        contribution: Contribution | None,
    ) -> Path:
        """Write the model and its report; returns the model's file.

        state: what the site has kept from its trainings, such as personal layers. contribution:
        what the site has sent since it was started; None if it was away when the run ended.
        """
        with explain_os_errors(f"write the model to {self.folder}"):
            make_folders(self.folder)
            request = Save(weights=self._weights, state=state, is_best=False)
            saved = copy_model(ask, request, self.folder, outdated=self.folder / _REPORT)
            facts = self._facts(saved, measured)
            lines = _lines(facts, measured.metrics)
            if measured.overlap:
                lines += ["", f"These results do not count: {measured.overlap}."]
                facts["overlap"] = measured.overlap
            if contribution is not None:
                lines += ["", f"Since it was started, this site {contribution.summary()}."]
                facts["updates"] = contribution.facts()
            replace_file(self.folder / _TEXT, "\n".join(lines) + "\n")
            replace_file(self.folder / _REPORT, json.dumps(facts, indent=1) + "\n")
        return self.folder / saved.name

    def _facts(self, saved: Saved, measured: HeldOut) -> dict[str, Any]:
        model = self._model
        return {
            "run_id": model.run.run_id,
            "version": self.version,
            "task": printable(model.plan.task.name, 200),
            "file": saved.name,
            **({"personal": True} if has_separate_model(model.plan) else {}),
            "weights_sha256": self._sha256,
            "stored_at": datetime.now(UTC).isoformat(timespec="seconds"),
            "columns": saved.columns,
            "classes": saved.classes,
            "held_out_examples": measured.examples or None,
            "metrics": _finite(measured.metrics),
        }


def stored_report(folder: Path) -> tuple[dict[str, Any], Comparison | None]:
    """Returns the facts in a run's folder, and their comparison. Raises: OSError, ValueError."""
    report = json.loads((folder / _REPORT).read_bytes())
    return report, TypeAdapter(Comparison | None).validate_python(report.get(_ALONE))


def _finite(metrics: Mapping[str, float]) -> dict[str, float | None]:
    return {name: value if math.isfinite(value) else None for name, value in metrics.items()}


def _lines(facts: Mapping[str, Any], metrics: Mapping[str, float]) -> list[str]:
    held_out = facts["held_out_examples"]
    rows = [
        ("run", f"{facts['run_id']}, version {facts['version']}"),
        (
            "model",
            facts.get("personal") and "this site's own, which it has trained beside this version",
        ),
        ("task", facts["task"]),
        ("stored", facts["stored_at"]),
        ("load with", _LOADS[facts["file"]]),
        ("columns", ", ".join(facts["columns"] or ())),
        ("classes", ", ".join(facts["classes"] or ())),
        ("held out", held_out and format_count(held_out, "example")),
        *((name, format_metric(name, value)) for name, value in metrics.items()),
    ]
    width = max(len(name) for name, _ in rows)
    return [f"{name:{width}}  {text}" for name, text in rows if text]

"""Curves in TensorBoard, MLflow and Weights & Biases, read back from what they have written."""

import json
import os
import struct
import subprocess
import sys
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from fluffle.broker import Envelope
from fluffle.commands.app import app
from fluffle.monitor.tracking import Tracker, tracked, trackers
from fluffle.schemas import Evaluation, UserError
from tests.aggregator.scripted import Federation

Curves = dict[str, list[tuple[int, float]]]


def tensorboard(folder: Path) -> Tracker:
    pytest.importorskip("tensorboard", reason="the extra tensorboard is not installed")
    from fluffle.monitor.tracking.tensorboard import TensorBoard

    return TensorBoard(folder)


def read_tensorboard(folder: Path, run_id: str) -> Curves:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
    from tensorboard.util.tensor_util import make_ndarray

    events = EventAccumulator(str(folder / run_id), size_guidance={"tensors": 0})
    events.Reload()
    return {
        tag: [(e.step, make_ndarray(e.tensor_proto).item()) for e in events.Tensors(tag)]
        for tag in events.Tags()["tensors"]
    }


def mlflow(folder: Path) -> Tracker:
    pytest.importorskip("mlflow", reason="the extra mlflow is not installed")
    from fluffle.monitor.tracking.mlflow import MLflow

    return MLflow(store(folder))


@pytest.mark.extras
def test_a_uri_that_mlflow_cannot_use_is_refused_without_its_password() -> None:
    pytest.importorskip("mlflow", reason="the extra mlflow is not installed")
    with pytest.raises(UserError, match=r"--mlflow: .*unsupported URI 'abacus://host/db'"):
        trackers(None, "abacus://me:secret@host/db")


@pytest.mark.extras
@pytest.mark.parametrize(
    ("package", "is_on"),
    [
        ("mlflow", "mlflow.environment_variables.MLFLOW_DISABLE_TELEMETRY.get() is False"),
        ("wandb", "wandb.env.error_reporting_enabled()"),
    ],
)
def test_a_tracker_sends_no_usage_data(package: str, is_on: str) -> None:
    if find_spec(package) is None:
        pytest.skip(f"the extra {package} is not installed")
    program = f"import fluffle.monitor.tracking.{package}, {package}; print({is_on})"
    clean = {k: v for k, v in os.environ.items() if not k.startswith(("MLFLOW_", "WANDB_"))}
    done = subprocess.run(
        [sys.executable, "-c", program], env=clean, capture_output=True, text=True
    )
    assert done.stdout.strip() == "False", done.stderr


def store(folder: Path) -> str:
    os.environ["MLFLOW_ALLOW_FILE_STORE"] = "true"
    return folder.resolve().as_uri()


def read_mlflow(folder: Path, run_id: str) -> Curves:
    from mlflow import MlflowClient

    client = MlflowClient(store(folder))
    (experiment,) = [e for e in client.search_experiments() if e.name == "tracked"]
    (run,) = client.search_runs([experiment.experiment_id])
    assert run.data.tags["fluffle.run_id"] == run_id
    assert run.data.params["task.clients"] == "8"
    assert run.info.status == "FINISHED"
    return {
        tag: [(m.step, m.value) for m in client.get_metric_history(run.info.run_id, tag)]
        for tag in run.data.metrics
    }


def wandb(folder: Path) -> Tracker:
    pytest.importorskip("wandb", reason="the extra wandb is not installed")
    from fluffle.monitor.tracking.wandb import WandB

    return WandB(folder)


def read_wandb(folder: Path, run_id: str) -> Curves:
    curves: Curves = {}
    endings = []
    # If two offline runs begin in the same second, the second folder's name ends with a number
    for path in sorted(folder.glob(f"wandb/offline-run-*/run-{run_id}.wandb")):
        summary: dict[str, Any] = {}
        for record in wandb_records(path.read_bytes()):
            kind = record.WhichOneof("record_type")
            if kind == "run":
                config = {i.key: json.loads(i.value_json) for i in record.run.config.update}
                assert config["task.clients"] == 8
                assert (record.run.project, record.run.run_id) == ("tracked", run_id)
            if kind == "summary":
                summary |= {i.key: json.loads(i.value_json) for i in record.summary.update}
            if kind == "history":
                items = {
                    i.key or ".".join(i.nested_key): json.loads(i.value_json)
                    for i in record.history.item
                }
                for tag in items.keys() - {"version"}:
                    curves.setdefault(tag, []).append((items["version"], items[tag]))
        endings.append(summary["status"])
    assert endings == ["stopped", "finished", "finished"]  # the third had nothing left to write
    return curves


def wandb_records(file: bytes) -> list[Any]:
    """W&B's file is a log as LevelDB has it: blocks of records in parts, after a header."""
    from wandb.proto.wandb_internal_pb2 import Record

    found, at, begun = [], 7, b""
    while at + 7 <= len(file):
        left = 32768 - at % 32768
        if left < 7:
            at += left
            continue
        _, length, part = struct.unpack_from("<IHB", file, at)
        begun += file[at + 7 : at + 7 + length]
        at += 7 + length
        if part in (1, 4):  # the whole of one, or its last part
            record = Record()
            record.ParseFromString(begun)
            found.append(record)
            begun = b""
    return found


class Tracked:
    """A federation in one thread, which says when it has been evaluated."""

    def __init__(self, folder: Path) -> None:
        self.federation = Federation(
            folder,
            experiment={"name": "tracked", "versions": 6},
            evaluation={"every_updates": 3},
            aggregation={"quorum": 3},
        )

    def resume_download(self, answers: int) -> None:
        for _ in range(answers):
            self.federation.answer(3)
            self.evaluate()

    def evaluate(self) -> None:
        coordinator = self.federation.service.coordinator
        assert coordinator is not None
        share = coordinator.version / 8
        measured = {"accuracy": share, "F1 (macro)": share, "client_loss_std": 1.5}
        evaluation = Evaluation(
            run=coordinator.run,
            version=coordinator.version,
            worker="e",
            metrics=measured,
            examples=9,
        )
        self.federation.worker.submit(Envelope.of(evaluation))
        self.federation.settle()


@pytest.mark.extras
@pytest.mark.parametrize(
    ("make", "read"), [(tensorboard, read_tensorboard), (mlflow, read_mlflow), (wandb, read_wandb)]
)
def test_a_run_that_is_resumed_and_tracked_again_has_every_point_once(
    tmp_path: Path,
    said: list[str],
    make: Callable[[Path], Tracker],
    read: Callable[[Path, str], Curves],
) -> None:
    # Given a run whose aggregator dies after some versions
    curves = tmp_path / "curves"
    run = Tracked(tmp_path / "run")
    with tracked(run.federation.service, [make(curves)]):
        run.resume_download(3)
    run.federation.die()
    # When it is resumed, goes on to its end, and is tracked once more after that
    run.federation.start()
    with tracked(run.federation.service, [make(curves)]):
        run.resume_download(6)
        assert run.federation.service.outcome == "finished"
    with tracked(run.federation.service, [make(curves)]):
        pass
    assert not [line for line in said if "trying again" in line]
    # Then the tracker's own reader finds each version once, with the ledger's values
    found = read(curves, "run")
    assert found["evaluation/accuracy"] == [(v, v / 8) for v in range(7)]
    (score,) = [tag for tag in found if tag.startswith("evaluation/F1 ")]  # MLflow: F1 _macro_
    assert found[score] == found["evaluation/accuracy"]
    assert found["run/updates_total"] == [(v, 3.0 * v) for v in range(7)]
    assert found["by_client/loss_std"] == [(v, 1.5) for v in range(7)]
    assert [step for step, _ in found["run/staleness_mean"]] == list(range(1, 7))


@pytest.mark.extras
def test_a_torn_event_file_is_gone_on_with(tmp_path: Path, said: list[str]) -> None:
    # Given a process that was killed while it wrote a point
    run = Tracked(tmp_path / "run")
    with tracked(run.federation.service, [tensorboard(tmp_path)]):
        run.resume_download(3)
    (events,) = (tmp_path / "run").glob("events.*")
    whole = read_tensorboard(tmp_path, "run")
    events.write_bytes(events.read_bytes()[:-7])
    # When the run is tracked again
    with tracked(run.federation.service, [tensorboard(tmp_path)]):
        pass
    # Then the point is there, once, and nobody had trouble
    assert not [line for line in said if "trying again" in line]
    assert read_tensorboard(tmp_path, "run") == whole


class Unreachable:
    """A server that is down."""

    def open(self, about: Any) -> dict[str, int]:
        raise ConnectionError("http://me:secret@tracking:5000 is down")

    def write(self, points: Any) -> None:
        raise AssertionError

    def close(self, status: str) -> None:
        raise AssertionError


def test_a_server_that_is_down_ends_no_run_and_its_password_is_not_said(
    tmp_path: Path, said: list[str]
) -> None:
    run = Tracked(tmp_path / "run")
    with tracked(run.federation.service, [Unreachable()]):
        run.resume_download(8)
    assert run.federation.service.outcome == "finished"
    assert [line for line in said if "trying again" in line] == [
        "Unreachable: http://tracking:5000 is down; trying again"
    ]


def test_an_extra_that_is_missing_is_said_before_anything_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(__import__("sys").modules, "mlflow", None)
    monkeypatch.delitem(__import__("sys").modules, "fluffle.monitor.tracking.mlflow", raising=False)
    arguments = ["run", "experiments/mnist.toml", "--mlflow", "mlruns", "--out", str(tmp_path)]
    result = CliRunner().invoke(app, arguments)
    with pytest.raises(UserError, match=r"mlflow is not installed: .* pip install"):
        raise result.exception or AssertionError
    assert not list(tmp_path.iterdir())

"""``fluffle run`` as a person uses it: real training on real MNIST, in real processes."""

import signal
from pathlib import Path

import numpy as np
import pytest

from fluffle.broker import Envelope
from fluffle.broker.admin.private_server import Node, find_server
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.schemas import Experiment, GlobalModel, Plan, RunStamp
from tests.integration.processes import (
    PATIENCE_S,
    Start,
    verified,
    wait_for_version,
    wait_until,
)
from tests.toy import TASK

pytestmark = pytest.mark.tensorflow

SUMMARY = {
    *("run_id", "status", "versions", "updates_counted", "updates_rejected", "duplicates"),
    *("dropouts", "accuracy", "loss", "wall_s", "virtual_s", "updates_per_s", "train_fraction"),
    *("peak_rss_mb", "weights_sha256", "bytes_up", "bytes_down"),
}


def test_an_embedded_run_learns_and_its_ledger_is_right(
    start: Start, experiment: Path, tmp_path: Path
) -> None:
    patient = ("--set", "aggregation.deadline_s=120")  # on a busy machine, too, buffers get full
    run = start("run", experiment, "--out", tmp_path / "out", "--slots", 2, "--json", *patient)
    assert run.wait() == 0, run.output
    summary = run.summary()
    assert set(summary) >= SUMMARY
    assert (summary["status"], summary["versions"], summary["updates_counted"]) == (
        *("finished", 40, 120),
    )
    assert summary["accuracy"] > 0.9
    assert summary["evaluated_version"] == 40
    assert 0 < summary["train_fraction"] <= 1
    assert summary["trained_on"] == ["CPU"]
    assert "ok: test-" in verified(start, tmp_path / "out")


@pytest.mark.rabbitmq
def test_a_run_on_a_private_rabbitmq_with_worker_processes(
    start: Start, experiment: Path, tmp_path: Path
) -> None:
    find_server()  # without one, the test is skipped
    run = start(
        *("run", experiment, "--broker", "local", "--workers", 1, "--slots", 2, "--json"),
        *("--out", tmp_path / "out", "--set", "experiment.versions=10"),
    )
    assert run.wait() == 0, run.output
    assert run.summary()["accuracy"] > 0.7
    assert run.summary()["trained_on"] == ["CPU"]
    verified(start, tmp_path / "out")


@pytest.mark.nightly
def test_threads_of_one_process_over_a_rabbitmq_that_runs(
    start: Start, rabbitmq: Node, federation: str, experiment: Path, tmp_path: Path
) -> None:
    run = start(
        *("run", experiment, "--broker", rabbitmq.url, "--federation", federation, "--json"),
        *("--out", tmp_path / "out", "--set", "experiment.versions=5"),
    )
    assert run.wait() == 0, run.output
    assert run.summary()["versions"] == 5


@pytest.mark.nightly
def test_ctrl_c_stops_cleanly_says_how_to_resume_and_the_same_out_does(
    start: Start, resting: Path, tmp_path: Path
) -> None:
    # Given a run in the middle
    out = tmp_path / "out"
    fewer = ("--set", "experiment.versions=12")
    run = start("run", resting, "--out", out, *fewer)
    wait_for_version(out, 3, run)
    # When it is interrupted
    run.kill(signal.SIGINT)
    # Then it ends with the shell's code for that, and the line to type
    assert run.wait() == 130, run.output
    assert f"fluffle run {resting} {' '.join(fewer)} --out {out}" in " ".join(run.output.split())
    # And that line goes on
    again = start("run", resting, "--out", out, "--json", *fewer)
    assert again.wait() == 0, again.output
    assert "resuming at version" in again.output
    assert again.summary()["updates_counted"] == 36
    verified(start, out)


@pytest.mark.nightly
def test_a_deterministic_cohort_gives_the_same_bytes_on_any_number_of_slots_and_through_a_stop(
    start: Start, experiment: Path, tmp_path: Path
) -> None:
    def weights(name: str, slots: int, stop_at: int | None) -> str:
        out = tmp_path / name
        arguments = [
            *("run", experiment, "--out", out, "--slots", slots, "--json"),
            *("--set", "participation.mode=cohort", "--set", "aggregation.deterministic=true"),
            *("--set", "aggregation.on_deadline=extend", "--set", "aggregation.quorum=10"),
            *("--set", "experiment.versions=8"),
        ]
        if stop_at is not None:
            first = start(*arguments)
            wait_for_version(out, stop_at, first)
            first.kill(signal.SIGKILL)
            first.wait()
        run = start(*arguments)
        assert run.wait() == 0, run.output
        return str(run.summary()["weights_sha256"])

    reference = weights("one-slot", 1, None)
    assert weights("three-slots", 3, None) == reference
    assert weights("killed", 2, 3) == reference


@pytest.mark.nightly
@pytest.mark.parametrize("workers", [0, 1])
def test_a_run_is_not_ended_by_the_task_of_one_that_was_stopped_before_it(
    start: Start, rabbitmq: Node, federation: str, tmp_path: Path, workers: int
) -> None:
    # Given a broker whose newest model is of a stopped run, and of a task that is not here
    port = RabbitMQBroker(rabbitmq.url, federation).aggregator()
    assert port.lead(PATIENCE_S)
    theirs = Experiment.model_validate({"task": {"name": "theirs.py:Theirs"}})
    run, plan = RunStamp(run_id="theirs", run_started=1, epoch=1), Plan.of(theirs, "delta")
    tensors = {"trainable/0": np.zeros(3, np.float32)}
    port.publish_model(Envelope.of(GlobalModel(run=run, version=3, plan=plan, tensors=tensors)))
    port.close()
    # When another run begins there, then it comes to its end
    ours = start("run", *_small(tmp_path, 3), *_at(rabbitmq, federation), "--workers", workers)
    assert ours.wait() == 0, ours.output
    assert ours.summary()["evaluated_version"] == 3


@pytest.mark.nightly
def test_a_run_that_waited_for_another_has_its_workers_when_it_begins(
    start: Start, rabbitmq: Node, federation: str, tmp_path: Path
) -> None:
    # Given a run that waits until another one on the same broker is finished
    pause = ("--set", "participation.pause_s=[0.5, 0.5]")
    first = start("run", *_small(tmp_path, 20), *_at(rabbitmq, federation), *pause)
    wait_for_version(tmp_path / "20", 1, first)
    second = start("run", *_small(tmp_path, 3), *_at(rabbitmq, federation))
    wait_until(lambda: "waits to take over" in second.output, first, second)
    # Then both come to their end, and neither has worked for the other
    assert first.wait() == 0, first.output
    assert second.wait() == 0, second.output
    assert second.summary()["evaluated_version"] == 3
    assert first.summary()["run_id"] not in second.output


def _small(folder: Path, versions: int) -> tuple[object, ...]:
    """A run of little work, in a folder of that name."""
    file = folder / f"{versions}.toml"
    (folder / "clouds.py").write_text(TASK)
    task = "{name = 'clouds.py:Clouds', clients = 4}"
    file.write_text(f"experiment.versions = {versions}\ntask = {task}")
    return file, "--out", folder / str(versions), "--set", "aggregation.quorum=2", "--json"


def _at(node: Node, federation: str) -> tuple[str, ...]:
    return "--broker", node.url, "--federation", federation


@pytest.mark.slow
def test_a_worker_that_requires_a_gpu_does_not_train_on_the_cpu(
    start: Start, rabbitmq: Node, federation: str
) -> None:
    worker = start("worker", "--broker", rabbitmq.url, "--federation", federation, "--require-gpu")
    assert worker.wait() == 2, worker.output
    assert "a GPU is required" in worker.output

"""Sweeps on hosts with a real sshd."""

import io
import os
import signal
import socket
import tarfile
from multiprocessing import AuthenticationError
from multiprocessing.connection import Client
from pathlib import Path

import pytest

import fluffle as fl
from fluffle.aggregator.ledger.host_rentals import read_rentals
from fluffle.results.model_loading import last_stage
from fluffle.simulation.training_errors import TrainingErrors, collect_errors
from fluffle.sweeps.archives import check_is_plain
from fluffle.sweeps.backends import PAUSED
from fluffle.sweeps.host_connections import HostConnections
from fluffle.sweeps.host_worker import ACCESS, Hello, Reply
from tests import toy
from tests.hosts import images
from tests.hosts.machines import Rental
from tests.hosts.projects import INSTALLS_S, rows, wait_for_nothing_on
from tests.integration.processes import Start, version, wait_until

#: A host with HANGS never gets past its first run. The others wait until it has begun this run.
GATE = """
import os, time
from pathlib import Path

def wait_at_gate():
    if "HANGS" in os.environ:
        Path(os.environ["GATE"]).touch()
        time.sleep(3600)
    while "GATE" in os.environ and not Path(os.environ["GATE"]).exists():
        time.sleep(0.05)
"""
TORCH = """
import torch
import fluffle as fl

class Line(fl.TorchTask):
    def model(self):
        wait_at_gate()
        return torch.nn.Linear(4, 2)

    def dataset(self):
        x = torch.rand(120, 4, generator=torch.Generator().manual_seed(1))
        return x, (x[:, 0] > 0.5).long()

    def test(self):
        x = torch.rand(60, 4, generator=torch.Generator().manual_seed(2))
        return x, (x[:, 0] > 0.5).long()
"""
#: The good host waits until the bad one has failed.
BAD_GPU = """
class Picky(Clouds):
    def train(self, *arguments):
        if "BAD_GPU" in os.environ:
            Path(os.environ["GATE"]).touch()
            raise RuntimeError("CUDA error: uncorrectable ECC error")
        wait_at_gate()
        time.sleep(0.01)
        return super().train(*arguments)

    def evaluate(self, weights):
        found = super().evaluate(weights)
        return found | {f"validation_{name}": value for name, value in found.items()}
"""
BAD_CLIENT = """
class Picky(Clouds):
    def train(self, weights, client, *arguments):
        assert client != "1", "ECC error"
        return super().train(weights, client, *arguments)
"""
#: Kills its process with one setting, and otherwise counts its trainings in a file.
DEADLY = """
import os, time

class Deadly(Clouds):
    def train(self, *arguments):
        if "COUNT" in os.environ:
            if self.rate > 1:
                os.kill(os.getpid(), 9)
            with open(os.environ["COUNT"], "a") as count:
                count.write(".")
            time.sleep(0.05)
        return super().train(*arguments)
"""
#: As after CUDA's device-side assert, nothing works in a process that has had one setting.
POISON = """
import os

class Poison(Clouds):
    def train(self, *arguments):
        if "ON_HOST" in os.environ and (self.rate > 1 or "POISONED" in os.environ):
            os.environ["POISONED"] = "1"
            raise RuntimeError("CUDA error: device-side assert triggered")
        return super().train(*arguments)
"""


def on_hosts(test):
    for mark in (pytest.mark.network, pytest.mark.timeout(1500), pytest.mark.slow):
        test = mark(test)
    return test


def weights_in(sweep: Path) -> dict[str, list[tuple]]:
    asked = "SELECT version, weights_sha256 FROM versions ORDER BY version"
    return {run.folder.name: rows(run.folder, asked) for run in fl.Sweep(sweep)}


@pytest.mark.nightly
@on_hosts
@pytest.mark.extras
def test_three_hosts_with_pytorch_lose_one_and_make_the_table(
    rental: Rental, start: Start, tmp_path: Path
) -> None:
    pytest.importorskip("torch")
    # Given images with PyTorch in ~/miniconda3 or in PATH, which reach no index of packages
    image = rental.folder / "main"
    packages = images.python_with_our_packages(image)
    before = sorted(packages.iterdir())
    offline = {"PIP_NO_INDEX": "1"}
    in_path = {"PATH": f"{image}/bin:/usr/bin:/bin", **offline}
    first, lost = (rental.started(name, variables=in_path) for name in ("first", "lost"))
    second = rental.started("second", variables=offline)
    (second.home / "miniconda3").symlink_to(image)
    gate = rental.folder / "gate"
    file = rental.file(first, second)
    good = file.read_text()
    file.write_text(f"export GATE={gate}\n{good}HANGS=1 {rental.file(lost).read_text()}")
    project = tmp_path / "project"
    project.mkdir()
    (project / "line.py").write_text(GATE + TORCH)
    command = ["sweep", project / "line.py:Line", "--seeds", "3", "--set=task.clients=4"]
    command += ["--set=versions=4", "--case=FedAvg: strategy=fedavg quorum=4"]
    command += ["--case=FedProx: strategy=fedavg quorum=4 proximal_mu=0.1"]

    # When one host vanishes during a run
    sweep = start(*command, "--hosts", file, "--out", tmp_path / "hosts", fresh=True)
    wait_until(gate.exists, sweep, patience_s=INSTALLS_S)
    lost.switch_off()
    assert sweep.process.wait(INSTALLS_S) == 0, sweep.output
    assert "goes to the next free worker" in sweep.output
    assert sweep.output.count("it uses the torch of") == 3
    assert sorted(packages.iterdir()) == before

    # Then the table is that of one machine
    alone = start(*command, "--out", tmp_path / "alone", fresh=True)
    assert alone.wait() == 0, alone.output
    assert len(weights_in(tmp_path / "hosts")) == 6
    assert weights_in(tmp_path / "hosts") == weights_in(tmp_path / "alone")
    tables = [fl.Sweep(tmp_path / n).save_table(tmp_path / f"{n}.tex") for n in ("hosts", "alone")]
    assert "FedProx" in tables[0].read_text()
    assert tables[0].read_text() == tables[1].read_text().replace("alone", "hosts")
    wait_for_nothing_on(first, second)


@pytest.mark.nightly
@on_hosts
def test_a_tuning_with_checkpoints_survives_a_bad_gpu(
    rental: Rental, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, said: list[str]
) -> None:
    experiment = toy.write_toy(tmp_path / "project")
    (experiment.parent / "picky.py").write_text(toy.TASK + GATE + BAD_GPU)
    good, bad = rental.started("good"), rental.started("bad")
    lines = rental.file(good).read_text(), rental.file(bad).read_text()
    file = rental.file()
    file.write_text(f"export GATE={rental.folder / 'gate'}\n{lines[0]}BAD_GPU=1 {lines[1]}")
    keys = {"task": "picky.py:Picky", "tune": {"quorum": [2, 3, 4]}, "seeds": 2, "progress": False}
    alone = fl.sweep(experiment, out=tmp_path / "alone", **keys)
    monkeypatch.setenv("FLUFFLE_CHECKPOINT_EVERY", "0.05s")
    done = fl.sweep(experiment, hosts=file, jobs=2, out=tmp_path / "hosts", **keys)
    assert (done.failed, done.chosen) == ({}, alone.chosen)
    assert weights_in(done.folder) == weights_in(alone.folder)
    assert any("worker-bad" in line and "ECC error" in line for line in said)
    assert last_stage(done.runs[0].folder).code_folder == str(experiment.parent.resolve())
    assert [one.host for one in read_rentals(done.folder)] == ["good", "bad"]
    wait_for_nothing_on(good, bad)


@pytest.mark.nightly
@on_hosts
def test_ctrl_c_loses_no_work_and_a_deadly_run_only_fails(
    rental: Rental, start: Start, tmp_path: Path
) -> None:
    experiment = toy.write_toy(tmp_path / "project")
    (experiment.parent / "deadly.py").write_text(toy.TASK + DEADLY)
    host = rental.started("far")
    count = host.home / "count"
    file = rental.file()
    file.write_text(f"COUNT=~/count {file.read_text()}")
    command = ["sweep", experiment, "--set=task.name=deadly.py:Deadly", "--set=versions=40"]
    command += ["--grid=task.parameters.rate=0.5,2", "--hosts", file, "--out", tmp_path / "s"]
    first = start(*command)
    wait_until(lambda: count.exists() and len(count.read_text()) > 30, first, patience_s=INSTALLS_S)
    first.kill(signal.SIGINT)
    assert first.wait() == 130, first.output
    assert max(version(folder) for folder in (tmp_path / "s").glob("rate=0.5*")) >= 3

    second = start(*command)
    assert second.wait() == 2, second.output
    done = fl.Sweep(tmp_path / "s")
    assert len(done.runs) == 1
    assert ["3 workers have ended" in why for why in done.failed.values()] == [True]
    assert (done.folder / "table.csv").exists()
    assert "far failed 3 ×: a worker was killed" in second.output
    assert "is lost" not in second.output


@pytest.mark.nightly
@on_hosts
def test_a_poisoned_worker_spoils_no_later_run(
    rental: Rental, start: Start, tmp_path: Path
) -> None:
    experiment = toy.write_toy(tmp_path / "project")
    (experiment.parent / "poison.py").write_text(toy.TASK + POISON)
    rental.started("far")
    file = rental.file()
    file.write_text(f"ON_HOST=1 {file.read_text()}")
    command = ["sweep", experiment, "--set=task.name=poison.py:Poison", "--hosts", file]
    sweep = start(*command, "--grid=task.parameters.rate=2,0.5", "--out", tmp_path / "s")
    assert sweep.process.wait(INSTALLS_S) == 2, sweep.output
    assert [run.summary["failures"] for run in fl.Sweep(tmp_path / "s").runs] == [0]
    assert "Held for" in sweep.output
    assert "far failed" not in sweep.output
    assert (tmp_path / "s/logs/host-far.log").read_text().count("connecting") == 1


@pytest.fixture
def connections():
    made = HostConnections()
    made.expect({"a-0": 0, "b-0": 0})
    yield made
    made.close(fl.UserError("ended"))


def answer(connections: HostConnections, worker: str, status: str, trainings: str = "") -> None:
    """Do a stretch as this worker. trainings: a sign for each, which is x if it fails."""
    port, _, key = connections.variables_at(connections.address[1])[ACCESS].partition(":")
    errors = TrainingErrors()
    for sign in trainings:
        errors.add("0", "ECC error" if sign == "x" else None)
    with Client(("127.0.0.1", int(port)), authkey=key.encode()) as sweep:
        sweep.send_bytes(Hello(name=worker, memory=1).model_dump_json().encode())
        assert sweep.poll(60)
        assert (sweep.recv_bytes(), sweep.recv_bytes()) == (b"request", b"checkpoint")
        if status == "crashed":
            connections.on_end(worker, "it was killed")
        elif status != "lost":
            reply = Reply(status=status, detail=worker, warnings=[], is_last=True, errors=errors)
            sweep.send_bytes(reply.model_dump_json().encode())
            sweep.send_bytes(b"")


@pytest.mark.parametrize("ending", ["finished", "failed"])
def test_a_host_is_blamed_only_when_another_has_come_further(connections, ending, said) -> None:
    first = connections.submit("base", b"request", b"checkpoint")
    answer(connections, "a-0", "failed", "...")
    answer(connections, "b-0", PAUSED, "..")
    assert first.result(60).status == PAUSED
    assert not said
    connections.expect({"b-0": 0})  # else a failed run would wait for the first host
    second = connections.submit("base", b"request", b"checkpoint")
    for _ in range(1 + (ending == "failed")):
        answer(connections, "b-0", ending, ".")
    assert second.result(60).status == ending
    assert ["a-0 has failed" in line for line in said] == [True] * (ending == "finished")


@pytest.mark.parametrize("status", [PAUSED, "finished"])
def test_failed_trainings_are_tried_on_another_host(connections, status) -> None:
    future = connections.submit("base", b"request", b"checkpoint")
    answer(connections, "a-0", status, ".x.")
    answer(connections, "b-0", status, "...")
    assert future.result(60).detail == "b-0"
    a, b = connections.tallies["a-0"], connections.tallies["b-0"]
    assert (a.failures, a.error, a.updates, b.failures, b.updates) == (1, "ECC error", 0, 0, 3)


@pytest.mark.slow
def test_a_lost_connection_is_no_crash(connections) -> None:
    future = connections.submit("base", b"request", b"checkpoint")
    answer(connections, "a-0", "crashed")
    for status in ("crashed", "lost", "finished"):
        answer(connections, "b-0", status)
    assert future.result(60).status == "finished"


def test_the_errors_of_a_finished_run_are_collected(tmp_path):
    experiment = toy.write_toy(tmp_path / "project")
    (experiment.parent / "picky.py").write_text(toy.TASK + BAD_CLIENT)
    keys = {"task": "picky.py:Picky", "clock": "virtual", "slots": 1, "progress": False}
    with collect_errors() as errors:
        run = fl.run(experiment, out=tmp_path / "run", **keys)
    assert len(errors.failures) == run.summary["failures"] > 0
    assert all(client == "1" and "ECC error" in why for client, why in errors.failures.values())
    assert errors.trained
    assert "1" not in errors.trained


def test_a_connection_without_the_key_gets_no_run() -> None:
    connections = HostConnections()
    future = connections.submit("run", b"request", b"folder")
    try:
        with pytest.raises(AuthenticationError):
            Client(connections.address, authkey=b"another key")
        with socket.create_connection(connections.address) as silent:
            assert b"request" not in silent.recv(1000)
        assert (connections.address[0], connections.places) == ("127.0.0.1", 0)
    finally:
        connections.close(fl.UserError("over"))
    assert str(future.exception()) == "over"


@pytest.mark.parametrize(
    ("name", "kind", "target"),
    [
        ("../beside", tarfile.REGTYPE, ""),
        (os.sep + "above", tarfile.REGTYPE, ""),
        ("link", tarfile.SYMTYPE, "ledger.sqlite"),
        ("link", tarfile.LNKTYPE, "../beside"),
        ("pipe", tarfile.FIFOTYPE, ""),
    ],
)
def test_a_folder_from_a_host_has_only_plain_files(name: str, kind: bytes, target: str) -> None:
    member = tarfile.TarInfo(name)
    member.type, member.linkname = kind, target
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        archive.addfile(member)
    with pytest.raises(tarfile.TarError, match="no plain file"):
        check_is_plain(content.getvalue())

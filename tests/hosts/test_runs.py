"""Runs on hosts with a real sshd, on which pip really installs the packages."""

import os
import re
import shutil
import signal
from dataclasses import replace
from pathlib import Path

import numpy as np
import pika
import psutil
import pytest

from fluffle.aggregator.ledger.host_rentals import read_rentals
from fluffle.base.errors import UserError
from fluffle.config.lookup import load_source
from fluffle.hosts.group import Hosts
from fluffle.hosts.hosts_file import HostsFile
from fluffle.hosts.job import WORKER, job_for
from fluffle.hosts.preflight import HostRequirements
from fluffle.hosts.tunnel import Tunnel
from fluffle.schemas import Plan
from fluffle.schemas.metadata.provenance import DataDescription
from tests.docs import ROOT
from tests.hosts.machines import Rental, new_key, own
from tests.hosts.projects import (
    INSTALLS_S,
    TASK,
    VERSION,
    is_alive,
    rows,
    trainers,
    wait_for_line,
    wait_for_nothing_on,
    wait_for_training,
    write_data,
)
from tests.integration.processes import Start, verified, version, wait_until
from tests.stored.commands import asked
from tests.worker.engines.two_gpus import driver  # noqa: F401

pytestmark = [
    pytest.mark.rabbitmq,
    pytest.mark.usefixtures("private_broker"),
    pytest.mark.network,
    pytest.mark.timeout(1500),
    pytest.mark.slow,
]


@pytest.mark.tensorflow
@pytest.mark.nightly
def test_scaffold_on_hosts_that_fail_gives_the_weights_of_one_machine(
    rental: Rental, start: Start, tmp_path: Path
) -> None:
    # Given the article's experiment, in deterministic rounds with clients that keep a state
    keys = {
        "training.epochs": 1,
        "training.batch_size": 128,
        "training.optimizer": "sgd",
        "training.learning_rate": 0.05,
        "participation.mode": "cohort",
        "aggregation.strategy": "scaffold",
        "aggregation.quorum": 10,
        "aggregation.on_deadline": "extend",
        "aggregation.deterministic": "true",
    }
    command = ["run", ROOT / "experiments/seed.toml", "--json"]
    command += [f"--set={key}={value}" for key, value in keys.items()]
    gone, back = rental.started("gone"), rental.started("back")
    run = tmp_path / "hosts"
    # The run has no end, because one host may be installed long before the other.
    centre = start(*command, "--hosts", rental.file(), "--out", run, "--set=versions=100000")
    wait_for_training(run, {"gone-0", "back-0"}, centre)

    # When one host is lost for good, and the other for a while
    gone.switch_off()
    back.switch_off()
    shutil.rmtree(gone.home)
    wait_for_line(centre, "host back is lost")
    lost_at = version(run)
    back.start()
    wait_until(lambda: version(run) >= lost_at + 3, centre, patience_s=INSTALLS_S)
    centre.kill(signal.SIGINT)
    assert centre.wait() == 130, centre.output

    # Then each version has the bytes of a run on one machine
    alone = start(*command, "--out", tmp_path / "alone", f"--set=versions={version(run)}")
    assert alone.wait() == 0, alone.output
    weights = "SELECT version, weights_sha256 FROM versions ORDER BY version"
    assert len(rows(run, weights)) > lost_at + 3
    assert rows(run, weights) == rows(tmp_path / "alone", weights)
    assert trainers(run, lost_at + 1) == {"back-0"}
    assert "host gone is lost" in centre.output
    assert "host back: ready again" in centre.output
    assert (run / "logs" / "host-back.log").read_text().count("copying") == 2  # Fluffle and MNIST
    verified(start, run)
    wait_for_nothing_on(back)


def test_hosts_train_a_project_and_nothing_outlives_the_centre(
    rental: Rental,
    start: Start,
    project: Path,
    tmp_path: Path,
    driver: dict[str, str],  # noqa: F811
) -> None:
    # Given data outside the project: one host has the same, one has others, and one has none
    os.environ["HOME"] = str(tmp_path)
    data = write_data(tmp_path / "scans")
    libraries = shutil.copytree(driver["LD_LIBRARY_PATH"], rental.folder / "driver")
    own(libraries)
    with_driver = {"LD_LIBRARY_PATH": str(libraries), "DRIVER_GPUS": "2", "DRIVER_CUDA": "13000"}
    good = rental.started("good", variables=with_driver | {"DRIVER_ERROR": "0"})
    other = rental.started("other", variables=with_driver | {"DRIVER_ERROR": "803"})
    empty = rental.started("empty")
    write_data(good.home / "scans")
    write_data(other.home / "scans", count=50)
    run = tmp_path / "run"
    command = ["run", project / "experiment.toml", "--hosts", rental.file(), "--data", data]
    centre = start(*command, "--out", run, fresh=True)

    # Then the others are named, and each GPU of the good one has a worker
    wait_for_line(centre, "host other cannot train: its data differ from the centre's")
    assert "dataset() has 50 examples instead of 60" in centre.output
    wait_for_line(centre, f"host empty cannot train: it has no data at {empty.home}/scans")
    empty.switch_off()
    wait_for_training(run, {"good-0", "good-1"}, centre)
    assert trainers(run) == {"good-0", "good-1"}

    # When a host gets the data, it joins, and says that it cannot use its GPU
    shutil.copy(data / "x.npy", other.home / "scans")
    wait_for_training(run, {"other-0"}, centre)
    assert "host other: its GPU's driver does not work (CUDA error 803)" in centre.output

    # The hosts' password is on no command line and in no log, and has only a worker's rights
    url = good.workers()[0].environ()["FLUFFLE_BROKER"]
    password = pika.URLParameters(url).credentials.password
    lines = [" ".join(one.info["cmdline"] or ()) for one in psutil.process_iter(["cmdline"])]
    logs = [log.read_text() for log in (run / "logs").iterdir()]
    assert password not in "".join([*lines, *logs, centre.output])
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:  # noqa: SIM117
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="ACCESS_REFUSED"):
            connection.channel().basic_get("fluffle.updates")

    # When the agent is killed, its workers end, and the host comes back
    workers = good.workers()
    workers[0].parent().kill()
    wait_until(lambda: not any(map(is_alive, workers)), centre)
    wait_for_line(centre, "host good: ready again, with 2 GPUs")

    # When the centre is killed, nothing stays: no worker, no ssh and no RabbitMQ
    children = psutil.Process(centre.process.pid).children(recursive=True)
    centre.kill()
    wait_until(lambda: not any(map(is_alive, children)))
    wait_for_nothing_on(good, other)

    # After an edit, only the changed file travels, and the run goes on
    (project / "means.py").write_text(TASK.replace('{"loss": 1.0}, {}', '{"loss": 2.0}, {}'))
    last = version(run)
    command[3] = rental.file(good)
    again = start(
        *command, "--out", run, "--accept-changes", f"--set=versions={last + 9}", fresh=True
    )
    assert again.process.wait(INSTALLS_S) == 0, again.output
    assert re.findall(r"copying \d+ files?|installing", again.output) == ["copying 1 file"]
    metrics = rows(run, f"SELECT metrics FROM updates WHERE version = {last + 9}")
    assert "2.0" in str(metrics)
    machines = {one["machine"]: one for one in asked("show", run)["summary"]["machines"]}
    assert machines.keys() == {"good GPU 0", "good GPU 1", "other", "empty"}
    assert machines["good GPU 0"]["hours"] > machines["empty"]["hours"] > 0
    assert not good.workers()
    # The run folder says with what each host has trained
    last_rental = read_rentals(run)[-1]
    assert (last_rental.host, last_rental.cards) == ("good", ["Toy", "Toy"])
    assert (last_rental.packages["carrots"], last_rental.packages["numpy"]) == (
        VERSION,
        np.__version__,
    )


@pytest.mark.nightly
def test_if_no_host_can_train_each_is_named_with_its_cause(
    rental: Rental, start: Start, project: Path, tmp_path: Path
) -> None:
    (project / "requirements.txt").write_text("wheels/missing-1.0-py3-none-any.whl\n")
    tools = rental.folder / "bin"
    tools.mkdir()
    (tools / "sh").symlink_to("/bin/sh")
    rental.add("off")
    rental.started("unknown", is_known=False)
    rental.started("locked", key=new_key(tmp_path / "key"))
    rental.started("closed", "AllowTcpForwarding no")
    rental.started("bare", variables={"PATH": str(tools)})
    rental.started("offline", variables={"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(tools)})
    rental.started("tmux", "ForceCommand echo open terminal failed: not a terminal >&2")
    rental.started("script", "ForceCommand echo Bye")
    no_terminal = 'ForceCommand echo "Error: Your SSH client doesn\'t support PTY"'
    rental.started("proxy", no_terminal, "AllowTcpForwarding no")
    rental.started("cramped", variables={"XDG_CACHE_HOME": "/dev/null"})
    rental.add("behind")
    with rental.config.open("a") as config:
        config.write(" ProxyJump locked\n")  # which would ask for a password
    words = [project / "experiment.toml", "--hosts", rental.file(), "--data", project / "data"]
    centre = start("run", *words, "--out", tmp_path / "run", fresh=True)
    assert centre.process.wait(INSTALLS_S) == 2, centre.output
    causes = {
        "off": "Connection refused",
        "unknown": "its host key is not known",
        "locked": "accepts none of your keys",
        "closed": "allows no tunnel",
        "bare": "no Python",
        "offline": "the packages cannot be installed",
        "tmux": "touch ~/.no_auto_tmux",
        "script": r"not started the command \(its last line: Bye\). A login script",
        "proxy": "SSH over exposed TCP",
        "cramped": "XDG_CACHE_HOME=",
        "behind": "accepts none of your keys",
    }
    for name, cause in causes.items():
        if name != "bare" or not os.path.exists("/opt/conda"):
            assert re.search(f"host {name} cannot train: .*{cause}", centre.output), centre.output
    assert centre.output.splitlines()[-1].startswith("fluffle: No host can train. Host off: ")
    wait_for_nothing_on(*rental.machines)


@pytest.mark.nightly
def test_a_host_behind_a_jump_host_joins_a_run_that_exists(
    rental: Rental, start: Start, project: Path, tmp_path: Path, rabbitmq, federation: str
) -> None:
    # Given a run that has no version yet, because it has no worker
    rental.started("gate")
    host = rental.started("inner")
    with rental.config.open("a") as config:
        config.write(" ProxyJump gate\n")
    os.environ["XDG_STATE_HOME"] = str(tmp_path)
    broker = ["--broker", rabbitmq.url, "--federation", federation]
    run = tmp_path / "run"
    keys = ["--set=versions=5", "--set=evaluation.every_updates=0"]
    aggregator = start("aggregator", project / "experiment.toml", *broker, *keys, "--out", run)
    words = ["--hosts", rental.file(host), "--task", project, "--data", project / "data"]
    joined = start("worker", *broker, *words, fresh=True)
    assert joined.process.wait(INSTALLS_S) == 0, joined.output
    assert aggregator.wait() == 0, aggregator.output
    assert trainers(run) == {"inner-0"}
    assert not host.workers()


@pytest.mark.nightly
def test_relative_paths_work_on_a_host_and_a_written_file_is_named(
    rental: Rental, start: Start, project: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given a task that reads and writes by paths from the folder above the project
    task = TASK.replace('self.data_dir / "x.npy"', '"my project/data/x.npy"')
    writes = 'np.save(f"my project/kept-{client}.npy", np.zeros(1))'
    (project / "means.py").write_text(
        task.replace("time.sleep(0.05)", writes + "; time.sleep(0.05)")
    )
    monkeypatch.chdir(tmp_path)
    rental.started("far")
    run = tmp_path / "run"
    words = ["my project/experiment.toml", "--hosts", rental.file(), "--out", run]
    centre = start("run", *words, fresh=True)
    wait_for_training(run, {"far-0"}, centre)
    wait_for_line(centre, "host far: the task has written kept-")
    # When it imports a package that only the centre has, the error names the remedy
    centre.kill(signal.SIGINT)
    assert centre.wait() == 130, centre.output
    (project / "means.py").write_text("import pytest\n" + task)
    centre = start("run", *words[:-1], tmp_path / "second", fresh=True)
    assert centre.wait() == 2, centre.output
    assert "Name its package in the project's requirements.txt" in centre.output


@pytest.mark.nightly
def test_workers_end_if_the_network_falls_silent_and_the_centre_gives_up_at_last(
    rental: Rental, project: Path, tmp_path: Path
) -> None:
    host = rental.started("far")
    experiment, _ = load_source(project / "experiment.toml", [], {})
    plan = Plan.of(experiment, "delta", code=project)
    expected = HostRequirements(plan=plan, description=DataDescription())
    # The workers get no signal to train, so they never connect.
    file = HostsFile(rental.file())
    job = job_for(expected, Tunnel("amqp://worker:carrot@127.0.0.1:1"), WORKER, project, file)
    hosts = Hosts(file, replace(job, silence_s=8), tmp_path, patience_s=0)
    hosts.prepare()
    try:
        hosts.wait_for_first(lambda rows: None)
        assert host.workers()
        for session in host.sessions():  # the connection stays open, but nothing arrives
            session.send_signal(signal.SIGSTOP)
        wait_for_nothing_on(host)
        host.switch_off()
        with pytest.raises(UserError, match="No host has trained for"):
            wait_until(hosts.check)
    finally:
        hosts.stop()


@pytest.mark.nightly
def test_a_host_stays_after_a_killed_worker_and_after_an_edit_of_its_line(
    rental: Rental, start: Start, project: Path, tmp_path: Path
) -> None:
    host = rental.started("far")
    rental.add("off")
    file, run = rental.file(), tmp_path / "run"
    words = [project / "experiment.toml", "--hosts", file, "--data", project / "data"]
    centre = start("run", *words, "--out", run, fresh=True)
    wait_for_training(run, {"far-0"}, centre)
    log = run / "logs" / "host-far.log"

    # When its only worker is killed, the same connection starts it again
    host.workers()[0].kill()
    wait_until(lambda: log.read_text().count("The worker is ready.") == 2, centre)
    wait_for_training(run, {"far-0"}, centre)
    assert log.read_text().count(" connecting\n") == 1

    # When it gets a variable, it keeps its name and its row
    file.write_text(f"{file.read_text()}export COLOUR=red\n")
    wait_for_line(centre, "host far: ready again")
    assert host.workers()[0].environ()["COLOUR"] == "red"
    wait_for_training(run, {"far-0"}, centre)
    centre.kill(signal.SIGINT)
    assert centre.wait() == 130, centre.output
    assert not re.search("give it back|is lost", centre.output)
    errors = {one["machine"]: one["error"] for one in asked("show", run)["summary"]["machines"]}
    assert errors.keys() == {"far", "off"}
    assert errors["far"]
    assert "Connection refused" in errors["off"]


@pytest.mark.nightly
def test_hosts_follow_their_file_during_a_run(
    rental: Rental, start: Start, project: Path, tmp_path: Path
) -> None:
    # Given a task that reads a secret, and whose training on one host lasts until the test ends it
    os.environ["MY_TOKEN"] = "2.5"
    waits = """
        gate = Path(os.environ["HOME"], "gate")
        while gate.exists():
            gate.with_name("waiting").touch()
            time.sleep(0.05)
"""
    task = TASK.replace("\n        time.sleep(0.05)", waits + "        time.sleep(0.05)")
    task = task.replace('{"loss": 1.0}, {}', '{"loss": float(os.environ["MY_TOKEN"])}, {}')
    (project / "means.py").write_text("import os\nfrom pathlib import Path\n" + task)
    old, new = rental.started("old"), rental.started("new")
    lines = {one: rental.file(one).read_text() for one in (old, new)}
    file = project / "hosts.txt"
    file.write_text("export MY_TOKEN\n" + lines[old])
    run = tmp_path / "run"
    words = [project / "experiment.toml", "--hosts", file, "--data", project / "data"]
    centre = start("run", *words, "--out", run, fresh=True)
    wait_for_training(run, {"old-0"}, centre)
    (old.home / "gate").touch()
    wait_until((old.home / "waiting").exists, centre)

    # When the line has a mistake, nothing changes. When it is replaced, so is the host
    file.write_text("ssh -p\n")
    wait_for_line(centre, "The hosts stay as they are.")
    disk = new.home / "data disk"
    shutil.copytree(new.home / ".cache", disk, symlinks=True)  # with the tests' environments
    own(disk, *disk.rglob("*"))
    file.write_text(f"export MY_TOKEN\nXDG_CACHE_HOME='~/data disk' {lines[new]}")
    wait_for_line(centre, "host old is no longer listed")
    wait_until(lambda: "host new: copying" in centre.output, centre)
    assert old.workers()  # it finishes its turn
    (old.home / "gate").unlink()
    wait_for_line(centre, "host old: it has left")
    wait_for_training(run, {"new-0"}, centre)
    centre.kill(signal.SIGINT)
    assert centre.wait() == 130, centre.output
    assert "is lost" not in centre.output
    assert not old.processes()

    # Then both have had the variable, and the file of hosts has not travelled
    counted = rows(run, "SELECT metrics FROM updates WHERE version > 0")
    assert {"2.5" in metrics for (metrics,) in counted} == {True}
    assert "only the variables MY_TOKEN" in centre.output
    assert list(disk.rglob("means.py"))
    assert not list(disk.rglob("hosts.txt"))
    first, second = read_rentals(run)
    assert first.began_at < second.began_at < first.ended_at < second.ended_at
    assert second.variables == ["MY_TOKEN", "XDG_CACHE_HOME"]

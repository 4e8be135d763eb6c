"""Starts ``fluffle run --hosts`` on ten hosts in network namespaces, and again after an edit.

Needs root, iproute2, openssh-server and libnss-wrapper. A host reaches only the centre, so its pip
installs from a folder of wheels that this script downloads first.
"""

import argparse
import os
import re
import secrets
import signal
import sqlite3
import subprocess
import sys
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import psutil

sys.path.insert(0, str(Path(__file__).parents[2]))

from fluffle.config.lookup import load_source
from fluffle.hosts.packages import packages_for
from fluffle.schemas import Plan
from tests.hosts.machines import Rental, own

FLUFFLE = [sys.executable, "-m", "fluffle"]
#: The model and the data of experiments/seed.toml, in a file that can be edited.
TASK = """
import fluffle as fl
from fluffle.worker.datasets import load


class Mlp(fl.Task):
    loss = "sparse_categorical_crossentropy"
    metrics = ("accuracy",)

    def model(self):
        from keras import Input, Sequential, layers

        hidden = [layers.Dense(128, activation="relu"), layers.Dropout(0.2)]
        first = [Input((28, 28)), layers.Rescaling(1 / 255), layers.Flatten()]
        return Sequential([*first, *hidden, layers.Dense(10, activation="softmax")])

    def dataset(self):
        data = load("mnist")
        return data.x_train, data.y_train

    def test(self):
        data = load("mnist")
        return data.x_test, data.y_test
"""
#: The lines of the log whose first and last time are printed.
STEPS = {
    "the centre has tried the task": "Starting a private RabbitMQ",
    "a host copies files": ": copying",
    "a host installs packages": ": installing",
    "a host is ready": ": ready",
}


def ip(words: str) -> None:
    subprocess.run(["ip", *words.split()], check=True)


def namespace(cleanup: ExitStack) -> str:
    name = f"hosts-{secrets.token_hex(4)}"
    ip(f"netns add {name}")
    cleanup.callback(ip, f"netns delete {name}")
    ip(f"-n {name} link set lo up")
    return name


def write_project(folder: Path) -> Path:
    folder.mkdir()
    seed = (Path(__file__).parents[2] / "experiments" / "seed.toml").read_text()
    seed = seed.replace('"mnist-mlp"', '"mlp.py:Mlp"').replace("versions = 100", "versions = 9999")
    (folder / "mlp.py").write_text(TASK)
    (folder / "experiment.toml").write_text(seed)
    return folder / "experiment.toml"


def download_wheels(file: Path, folder: Path) -> None:
    experiment, code = load_source(file, [], {})
    packages = packages_for(Plan.of(experiment, "delta", code=code), None, None)
    versions = folder.with_name("versions.txt")
    versions.write_text("\n".join(packages.versions))
    download = [sys.executable, "-m", "pip", "download", "--quiet", "--dest", folder]
    subprocess.run([*download, "--constraint", versions, *packages.cpu], check=True)
    own(folder, *folder.iterdir())


def trainers(run: Path) -> int:
    address = f"file:{run / 'ledger.sqlite'}?mode=ro"
    with suppress(sqlite3.Error), closing(sqlite3.connect(address, uri=True)) as ledger:
        return ledger.execute("SELECT COUNT(DISTINCT worker) FROM updates").fetchone()[0]
    return 0


def cpu_s(processes: list[psutil.Process]) -> float:
    return sum(sum(process.cpu_times()[:4]) for process in processes)


def measure(title: str, centre: str, file: Path, rental: Rental, count: int) -> None:
    """Run until each of the first ``count`` hosts has trained, and print when each step came."""
    machines = rental.machines[:count]
    run = rental.folder / f"run-{secrets.token_hex(2)}"
    log = run.with_suffix(".log")
    words = ["run", file, "--hosts", rental.file(*machines), "--out", run]
    load = os.getloadavg()[0]
    began = time.time()
    with log.open("w") as out:
        command = ["ip", "netns", "exec", centre, *FLUFFLE, *words]
        process = subprocess.Popen(command, stdout=out, stderr=out)
    seen: dict[str, list[float]] = {}
    try:
        while len(seen.get("a host's update counts", ())) < count:
            assert process.poll() is None, log.read_text()
            found = {step: log.read_text().count(text) for step, text in STEPS.items()}
            for step, number in {**found, "a host's update counts": trainers(run)}.items():
                times = seen.setdefault(step, [])
                times += [time.time() - began] * (number - len(times))
            time.sleep(0.2)
        of_hosts = cpu_s([one for machine in machines for one in machine.processes()])
    finally:
        process.send_signal(signal.SIGINT)
        process.wait()
    print(f"\n{title}, {count} hosts (load before: {load:.1f})")
    for step, times in seen.items():
        print(f"  {step}: {f'{times[0]:.1f} to {times[-1]:.1f} s' if times else 'never'}")
    print(f"  processor time of a host: {of_hosts / count:.1f} s")
    print("  copied:", *sorted(set(re.findall(r"copying (.*?\))", log.read_text()))), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hosts", type=int, default=10)
    count = parser.parse_args().hosts
    with ExitStack() as cleanup:
        centre = namespace(cleanup)
        places = [namespace(cleanup) for _ in range(count)]
        rental = cleanup.enter_context(closing(Rental()))
        file = write_project(rental.folder / "project")
        wheels = rental.folder / "wheels"
        download_wheels(file, wheels)
        subprocess.run([*FLUFFLE, "data", "fetch", "mnist"], check=True)
        offline = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(wheels)}
        for number, place in enumerate(places):
            ip(f"-n {centre} link add wan{number} type veth peer name wan netns {place}")
            for end, device, last in ((centre, f"wan{number}", 1), (place, "wan", 2)):
                ip(f"-n {end} address add 10.78.{number}.{last}/24 dev {device}")
                ip(f"-n {end} link set {device} up")
            machine = rental.add(f"gpu-{number}", address=f"10.78.{number}.2", variables=offline)
            machine.start(under=["ip", "netns", "exec", place])
        measure("first start", centre, file, rental, count)
        for units, hosts in ((256, count), (64, 1)):
            file.with_name("mlp.py").write_text(TASK.replace("128", str(units)))
            measure("after an edit", centre, file, rental, hosts)


if __name__ == "__main__":
    main()

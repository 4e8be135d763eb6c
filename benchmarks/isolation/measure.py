"""What a site's second process and its sandbox cost, beside a site of 0.5.0, which has neither."""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import psutil
from tasks import first_weights

from fluffle.base.key_file import private_key
from fluffle.base.signals import start_process, stop_processes
from fluffle.base.toml_text import value_text
from fluffle.broker import Envelope
from fluffle.broker.admin.private_server import Node
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.schemas import Experiment, GlobalModel, Plan, RunStamp, tensors_sha256
from fluffle.schemas.tensors import named

HERE = Path(__file__).resolve().parent
RELEASE = "701c6068"
#: The first training also starts the process and compiles, so it is shown apart.
TRAININGS = 6
RUN = RunStamp(run_id="run", run_started=1, epoch=1)
WEIGHTS = named("trainable", first_weights())


class Site:
    """A real site in a federation of its own, which this process leads."""

    def __init__(self, stack, url, folder, task, policy="", **environment):
        self.folder = folder
        self.seconds, self.hashes, self.peak = [], [], 0
        tables = {
            "task": {"name": f"tasks.py:{task}", "clients": 0},
            "participation": {"residents": ["lab"], "identity": "none"},
        }
        self.plan = Plan.of(Experiment.model_validate(tables), "delta")
        keys = {"name": "lab", "broker": url, "federation": folder.name}
        keys["task"] = f"{HERE}/tasks.py:{task}"
        folder.mkdir()
        settings = "".join(f"{key} = {value_text(text)}\n" for key, text in keys.items())
        (folder / "site.toml").write_text(settings)
        (folder / "policy.toml").write_text(policy)
        os.link(folder.parent / "secret.key", folder / "secret.key")
        broker = RabbitMQBroker(url, folder.name, "aggregator")
        self.leader = stack.enter_context(closing(broker.aggregator()))
        self.leader.lead(60)
        self.leader.consume(100)
        words = ["site", "join", str(folder), "--stay"]
        self.process = start_process("fluffle", words, folder / "log", environment)
        stack.callback(stop_processes, [self.process], 30)
        self.await_line("waits for a model")

    def await_line(self, text):
        while text not in (log := (self.folder / "log").read_text()):
            assert self.process.poll() is None, log
            time.sleep(0.2)

    def memory(self):
        """Returns the resident memory of the site and all its processes."""
        site = psutil.Process(self.process.pid)
        with suppress(psutil.NoSuchProcess):
            return sum(one.memory_info().rss for one in [site, *site.children(recursive=True)])
        return 0

    def publish(self, version, final=False):
        model = GlobalModel(run=RUN, version=version, plan=self.plan, tensors=WEIGHTS, final=final)
        self.leader.publish_model(Envelope.of(model))

    def train(self, version):
        began = time.perf_counter()
        self.publish(version)
        while (delivery := self.leader.receive(0.03)) is None or delivery.is_event:
            self.peak = max(self.peak, self.memory())
        self.seconds.append(time.perf_counter() - began)
        self.hashes.append(tensors_sha256(delivery.envelope.message().tensors))
        self.leader.ack([delivery])

    def memory_after_run(self):
        self.publish(TRAININGS, final=True)
        self.await_line("is over")
        time.sleep(2)
        return self.memory()


def compare(url, place, task):
    kinds = {
        "one process": {"PYTHONPATH": str(place / "src")},
        "two processes": {"policy": "[code]\nsandbox = false"},
        "with the sandbox": {"policy": "[code]\nsandbox = true"},
    }
    with ExitStack() as stack:
        sites = {
            name: Site(stack, url, place / f"{task.lower()}-{number}", task, **more)
            for number, (name, more) in enumerate(kinds.items())
        }
        for version in range(TRAININGS):
            for site in sites.values():
                site.train(version)
        peer = sites["one process"]
        for name, site in sites.items():
            first, *later = site.seconds
            median = statistics.median(later)
            print(
                f"| {task} | {name} | {first:.1f} | {median:.2f} ({min(later):.2f} to "
                f"{max(later):.2f}) | {median / statistics.median(peer.seconds[1:]):.3f} | "
                f"{site.peak / 1e6:,.0f} | {site.memory_after_run() / 1e6:,.0f} | "
                f"{'yes' if site.hashes == peer.hashes else 'NO'} |",
                flush=True,
            )


def main():
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        place = Path(folder)
        source = subprocess.check_output(["git", "archive", RELEASE], cwd=HERE.parents[1])
        subprocess.run(["tar", "-x", "-C", place], input=source, check=True)
        private_key(place / "secret.key")
        node = Node(place / "node")
        stack.callback(node.kill)
        node.start()
        print("| task | site | first, s | later, s | ratio | peak, MB | idle, MB | same bytes |")
        print("| --- " * 8 + "|")
        for task in sys.argv[1:] or ("Waits", "Keras"):
            compare(node.url, place, task)


if __name__ == "__main__":
    main()

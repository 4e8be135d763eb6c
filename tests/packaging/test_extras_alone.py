"""Each extra does its job if it is the only one in its environment.

The development environment has all extras, so it hides a dependency that one of them has forgotten.
``UV_PYTHON=python3.15`` chooses another Python.
"""

import os
import sys
import tempfile
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.docs import ROOT, example
from tests.flower.apps import write
from tests.packaging.conftest import run

pytestmark = [pytest.mark.network, pytest.mark.timeout(1200), pytest.mark.nightly]

#: The start of each script below. ``train`` uses a task that needs only NumPy.
START = """
import subprocess, sys
from pathlib import Path
import fluffle as fl

def fluffle(*words):
    subprocess.run([sys.executable, "-m", "fluffle", *words], check=True)

def train(*options, task="own.py:Softmax", tables=""):
    keys = f'[experiment]\\nversions = 3\\n[task]\\nname = "{task}"\\nclients = 4\\n'
    Path("own.toml").write_text(keys + tables)
    fluffle("run", "own.toml", "--clock", "virtual", "--out", "out", *options)
    assert fl.load("out").summary["versions"] == 3
    return fl.load("out")
"""
KERAS = "assert train(task='synthetic-lr').accuracy > 0"
USES = {
    "": "assert train().accuracy > 0; fluffle('verify', 'out'); fluffle('status', 'out')",
    "cpu": KERAS,
    "gpu": KERAS,
    "jax": "assert train(task='synthetic-lr', tables='[training]\\nengine = \"jax\"').accuracy > 0",
    "torch": """
import numpy as np, torch
x = np.random.default_rng(0).normal(size=(80, 4))
data = x, (x[:, 0] > 0).astype(int)
run = fl.run(task=fl.torch_task(torch.nn.Linear(4, 2), data, data), clients=4, versions=3)
assert (run.folder / "model.safetensors").exists()
""",
    "language": """
rows = [{"prompt": f"Who is number {number}?", "answer": "Hazel"} for number in range(12)]
task = fl.language_task("distilbert/distilgpt2", rows, lora=2)
run = fl.run(task=task, clients=2, versions=1, clock="virtual")
assert (run.folder / "adapter").is_dir() and isinstance(run.generate("Who?", max_new_tokens=2), str)
""",
    "scans": """
import runpy
fluffle("init", "scans", "--kind", "scans")
runpy.run_path("scans/make_data.py")
keys = "residents=", "clients=3", "partition.kind=natural", "versions=1"
fluffle("run", "scans/experiment.toml", "--data=scans/data", *(f"--set={key}" for key in keys))
""",
    "report": "train(); fluffle('report', 'out'); assert list(Path('out').rglob('*.html'))",
    "cluster": """
from distributed import LocalCluster
if __name__ == "__main__":
    only_here = {"dashboard": False, "dashboard_address": "127.0.0.1:0"}
    with LocalCluster(n_workers=1, host="127.0.0.1", scheduler_kwargs=only_here) as cluster:
        assert train("--cluster", cluster.scheduler_address).accuracy > 0
""",
    "pandas": "assert len(train().updates) >= 3",
    "data": """
from PIL import Image
import pyarrow, pyarrow.parquet, python_calamine
columns = {"a": [0.5, 1.5, 2.5, 3.5], "y": ["no", "yes", "no", "yes"]}
pyarrow.parquet.write_table(pyarrow.table(columns), "table.parquet")
assert len(fl.read_parquet("table.parquet", target="y").x) == 4
Path("table.csv").write_text("a,y\\n0.5,no\\n1.5,yes\\n2.5,no\\n3.5,yes\\n")
assert len(fl.read_csv("table.csv", target="y").x) == 4
for colour in ("red", "blue"):
    Path("images", colour).mkdir(parents=True)
    Image.new("RGB", (4, 4), colour).save(f"images/{colour}/1.png")
assert len(fl.read_images("images", size=(4, 4)).x) == 2
""",
    "hub": """
import os
os.environ.update(HF_HUB_OFFLINE="1", HF_DATASETS_CACHE="cache")
from PIL import Image
for colour in ("red", "blue"):
    Path("images", "train", colour).mkdir(parents=True)
    Image.new("RGB", (4, 4), colour).save(f"images/train/{colour}/1.png")
assert fl.read_hub("images", x="image", y="label").x.shape == (2, 4, 4, 3)
""",
    "watch": """
import socket, time, urllib.request
train()
with socket.create_server(("127.0.0.1", 0)) as free:
    port = free.getsockname()[1]
server = subprocess.Popen([sys.executable, "-m", "fluffle", "watch", "out", "--port", str(port)])
try:
    while socket.socket().connect_ex(("127.0.0.1", port)):
        assert server.poll() is None
        time.sleep(0.2)
    assert urllib.request.urlopen(f"http://127.0.0.1:{port}/events").readline().startswith(b"data:")
finally:
    server.kill()
""",
    "privacy": """
tables = '''[aggregation]\\nquorum = 2
[privacy]\\nclip_norm = 0.5\\nnoise_multiplier = 0.5'''
assert train(tables=tables).summary["privacy"]["epsilon"] > 0
""",
    "secure": """
train(tables='''[aggregation]\\nquorum = 3
[secure_aggregation]\\nmax_value = 10.0\\n[admission]\\nnorm_factor = 0''')
""",
    "tensorboard": "train('--tensorboard', 'to'); assert list(Path('to').rglob('*tfevents*'))",
    "mlflow": """
import os
os.environ.update(MLFLOW_ALLOW_FILE_STORE="true", MLFLOW_DISABLE_TELEMETRY="true")
train("--mlflow", Path("to").absolute().as_uri())
assert list(Path("to").rglob("metrics/*"))
""",
    "wandb": """
import os
os.environ.update(WANDB_MODE="offline", WANDB_ERROR_REPORTING="false")
train("--wandb", "to")
assert list(Path("to").rglob("*.wandb"))
""",
    "flower": """
fluffle("flower", "app", "--clock", "virtual", "--out", "out")
assert fl.load("out").summary["status"] == "finished"
""",
    "traces": """
import http.server, os, threading
received = []
class Collector(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        received.append(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(200)
        self.end_headers()
server = http.server.HTTPServer(("127.0.0.1", 0), Collector)
threading.Thread(target=server.serve_forever, daemon=True).start()
os.environ["OTEL_EXPORTER_OTLP_ENDPOINT"] = f"http://127.0.0.1:{server.server_port}"
from fluffle.broker.trace_settings import traced
with traced("aggregator", "alone") as tracing:  # fluffle run has no traces
    tracing.start("turn").end()
assert received
""",
}
#: These download 3 GB, so they are tried only with the newest versions.
WITH_CUDA = {"gpu", "language", "scans", "torch"}
#: make lint, make docs and make fuzz use these.
FOR_DEVELOPERS = {"dev", "docs", "fuzz"}
UV = (sys.executable, "-m", "uv", "--quiet")


@pytest.fixture(scope="module")
def python() -> Iterator[Path]:
    """One environment for all extras, so that Python compiles their common packages once."""
    version = os.environ.get("UV_PYTHON", sys.executable)
    # With CUDA it has 7 GB, and pytest's folders may be in memory (scripts/quick-folder).
    with tempfile.TemporaryDirectory(prefix="fluffle-extras-", dir="/var/tmp") as name:
        folder = Path(name)
        run(*UV, "venv", "--python", version, folder, cwd=folder)
        yield folder / "bin" / "python"


@pytest.fixture
def use_alone(python: Path, wheel: Path, tmp_path: Path) -> Callable[..., None]:
    """A function that installs an extra with these options of uv, and runs the extra's script."""

    def use(extra: str, *options: str) -> None:
        # --exact removes every package that this extra does not need.
        install = (*UV, "pip", "install", "--exact", "--python", python)
        run(*install, f"{wheel}[{extra}]", *options, cwd=tmp_path)
        (tmp_path / "own.py").write_text(example("docs/frameworks.md", "class Softmax(ArrayTask)"))
        write(tmp_path / "app")
        run(python, "-c", START + USES[extra], cwd=tmp_path)

    return use


@pytest.mark.parametrize("extra", sorted(USES.keys() - WITH_CUDA))
def test_with_the_locked_versions(use_alone: Callable[..., None], extra: str) -> None:
    use_alone(extra, "--constraint", ROOT / "requirements" / "extras.txt")


@pytest.mark.parametrize("extra", USES)
def test_with_the_newest_versions(use_alone: Callable[..., None], extra: str) -> None:
    use_alone(extra, "--upgrade")


def test_every_extra_has_a_script() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert {"", *project["optional-dependencies"]} == {*USES, *FOR_DEVELOPERS}

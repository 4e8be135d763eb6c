"""A script gets its old run only if its task reads the same values as before."""

import subprocess
import sys
from pathlib import Path
from string import Template

import numpy as np
import pytest

import fluffle as fl

KEYS = {"clients": 2, "versions": 2, "clock": "virtual", "slots": 1, "progress": False}
SCRIPT = Template("""
import argparse, dataclasses, functools, os, pathlib, time
import numpy as np
import fluffle as fl
$outside
class Mean(fl.ArrayTask):
    $member
    def weights(self):
        return {"w": $first}
    def client_indices(self, client):
        return range(10)
    def train(self, weights, client, rng, state):
        return {"w": (weights["w"] + $value) / 2}, 10, {}, {}
    def evaluate(self, weights):
        return {"loss": float(weights["w"].sum())}
""")
#: Each has the input GIVEN in another place, so the text of the class stays the same.
CHANGES = {
    "constant": {"outside": "A = GIVEN", "value": "A"},
    "closure": {"outside": "def make(a):\n  return lambda: a\nf = make(GIVEN)", "value": "f()"},
    "default": {"outside": "def f(a=GIVEN):\n  return a", "value": "f()"},
    "keyword default": {"outside": "def f(*, a=[GIVEN]):\n  return a[0]", "value": "f()"},
    "helper": {"outside": "f = [lambda: 1, lambda: 2][GIVEN - 1]", "value": "f()"},
    "cached helper": {"outside": "@functools.cache\ndef f():\n  return GIVEN", "value": "f()"},
    "partial": {"outside": "f = functools.partial(max, GIVEN)", "value": "f(0)"},
    "dict": {"outside": "A = {'0': 1, '1': GIVEN}", "value": "A[client]"},
    "arguments": {"outside": "A = argparse.Namespace(a=GIVEN)", "value": "A.a"},
    "object": {"outside": "class B: ...\nA = B()\nA.b = [{1: GIVEN}]", "value": "A.b[0][1]"},
    "one value": {"outside": "X = np.ones(999)\nX[500] = GIVEN", "value": "X.mean()"},
    "many arrays": {"outside": "X = [*np.ones((40, 2))]\nX[7] += GIVEN", "value": "X[7]"},
    "long list": {"outside": "X = [('a', [1])] * 5000\nX[7] = ('a', [GIVEN])", "value": "X[7][1]"},
    "many rows": {"outside": "X = [*np.ones((5000, 2))]\nX[7] += GIVEN", "value": "X[7]"},
    "get": {"outside": "A = {'a': GIVEN}", "value": "A.get('a', 1)"},
    "new entry": {"outside": "A = [{}, {'a': 2}][GIVEN - 1]", "value": "A.get('a', 1)"},
    "computed key": {"outside": "A = {'a0': GIVEN}", "value": "A.get('a' + str(client), 1)"},
    "passed dict": {"outside": "A = {'a': GIVEN}\nf = lambda a, b: a['a']", "value": "f(A, 'b')"},
    "environ": {"value": "int(os.environ.get('GAIN', 1))"},
    "getenv": {"outside": "KEY = 'GAIN'", "value": "int(os.getenv(KEY, 1))"},
    "in environ": {"value": "('GAIN' in os.environ)"},
    "attribute": {"member": "_a = GIVEN", "value": "self._a"},
    "generator": {"outside": "R = np.random.default_rng(GIVEN)", "value": "R.random()"},
    "first weights": {"outside": "W = np.random.default_rng(GIVEN).normal(size=2)", "first": "W"},
    "file of weights": {"first": "np.load('given.npy')"},
    "file of data": {
        "member": "data = functools.cached_property(lambda self: np.load('given.npy'))\n"
        "    def __init__(self, *given):\n        super().__init__(*given)\n        self.data",
        "value": "self.data",
    },
}  # fmt: skip
#: Each reads a value that differs at the next start, although nobody has changed it.
NO_CHANGES = {
    "observations": {"outside": "SEEN = []", "value": "(SEEN.append(time.time_ns()) or 1)"},
    "counter": {"outside": "N = {'n': 0}\ndef f():\n  N['n'] += 1\n  return 1", "value": "f()"},
    "time": {"outside": "BEGAN = time.time()", "value": "(time.time() > BEGAN)"},
    "other argument": {"outside": "A = argparse.Namespace(a=1, b=GIVEN)", "value": "A.a"},
    "other entry": {"outside": "A = {'a': 1, 'b': GIVEN}", "value": "A['a']"},
    "get": {"outside": "A = {'a': 1, 'b': GIVEN}", "value": "A.get('a', 1) * A.get('c', 1)"},
    "log": {
        "outside": "A = f'{GIVEN}.log'\ndef f():\n  with open(A, 'a') as log:\n    log.write('a')",
        "value": "(f() or 1)",
    },
    "output": {
        "outside": "A = argparse.Namespace(log=pathlib.Path(f'{GIVEN}.log'))",
        "value": "A.log.write_text('a')",
    },
    "machine": {"value": "len(os.environ['SLURM_JOB_ID'])"},
    "random weights": {"outside": "W = np.random.default_rng().normal(size=2)", "first": "W"},
    "weights drawn inside": {"first": "np.random.default_rng().normal(size=2)"},
}


def text_of(parts: dict[str, str]) -> str:
    return SCRIPT.substitute(
        {"outside": "", "member": "", "first": "np.zeros(2)", "value": 1} | parts
    )


@pytest.fixture
def cell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Executes a script in this process, and returns its variables."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

    def execute(text: str, given: int) -> dict:
        np.save("given.npy", np.full(2, float(given)))
        Path("lazy.py").write_text(f"A = {'1' * given}")
        monkeypatch.delitem(sys.modules, "lazy", raising=False)
        monkeypatch.setenv("SLURM_JOB_ID", str(given))
        monkeypatch.setenv("GAIN", str(given))
        if given == 1:
            monkeypatch.delenv("GAIN")
        (file := tmp_path / "cell.py").write_text(text)
        module = type(sys)("cell")
        vars(module).update(GIVEN=given, __file__=str(file))
        monkeypatch.setitem(sys.modules, "cell", module)
        exec(compile(text, file, "exec"), vars(module))
        return vars(module)

    return execute


@pytest.mark.parametrize("parts", CHANGES.values(), ids=CHANGES)
def test_a_changed_value_is_refused_unless_the_user_accepts_it(parts, cell) -> None:
    def script(given: int, **keys) -> float:
        return fl.run(task=cell(text_of(parts), given)["Mean"], out="run", **KEYS | keys).loss

    first = script(1)
    assert script(1) == first
    for versions in (2, 4):
        with pytest.raises(
            fl.UserError, match=r"^The task was changed .* accept_changes=True\)\.$"
        ):
            script(2, versions=versions)
    assert script(2, versions=4, accept_changes=True) == script(2, versions=4)


@pytest.mark.parametrize("parts", NO_CHANGES.values(), ids=NO_CHANGES)
def test_an_unchanged_script_continues_also_in_the_same_process(parts, cell) -> None:
    for given in (1, 2):
        task = cell(text_of(parts), given)["Mean"]
        for versions in (2 * given, 2 * given + 1):
            run = fl.run(task=task, out="run", **KEYS | {"versions": versions})
            assert run.summary["versions"] == versions


@pytest.mark.parametrize("place", ["member", "outside"])
def test_a_module_that_a_function_imports_is_compared(place, cell) -> None:
    parts = {place: "def gain(*_): import lazy; return lazy.A"}
    parts["value"] = "self.gain()" if place == "member" else "gain()"
    # Of a class that no module offers, as of one in a script, a run stores only the text.
    text = text_of(parts) + "made = Mean\ndel Mean"

    def script(given: int) -> float:
        return fl.run(task=cell(text, given)["made"], out="run", **KEYS).loss

    assert script(1) == script(1)
    with pytest.raises(fl.UserError, match=r"lazy\.py (was changed|differs)"):
        script(2)
    if place == "member":
        assert Path("run/code/lazy.py").read_text() == "A = 1"


LOADER = """
import numpy as np
import torch
from torch.utils.data import *
import fluffle as fl
x = np.random.default_rng(0).normal(size=(3000, 4)).astype("float32")
weights = np.ones(len(x))
class Rows(Dataset):
    def __init__(self, x, transform=torch.nn.Identity()):
        self.x, self.transform = x, transform
    def __len__(self):
        return len(self.x)
    def __getitem__(self, row):
        return self.transform(torch.tensor(self.x[row])), row % 2
class Own(WeightedRandomSampler): ...
rows, sampler, keys = Rows(x), None, {}
$change
train = DataLoader(rows, 64, sampler=sampler, num_workers=GIVEN - 1) if not keys else rows
made = fl.torch_task(torch.nn.Linear(4, 2), train, Rows(x[:9]), **keys)
"""
LOADINGS = {
    "nothing": "",
    "one cell": "x[1201, 1] = GIVEN",
    "weights": "weights[7] = GIVEN; sampler = WeightedRandomSampler(weights, 99)",
    "subclass": "weights[7] = GIVEN; sampler = Own(weights, 99)",
    "argument": "weights[7] = GIVEN; keys = {'sampler': WeightedRandomSampler(weights, 99)}",
    "draws": "sampler = RandomSampler(rows, True, 99 * GIVEN)",
    "transform": "rows = Rows(x, torch.nn.Hardtanh(-99, 99 * GIVEN))",
}


@pytest.mark.extras
@pytest.mark.parametrize("change", LOADINGS.values(), ids=LOADINGS)
def test_what_a_loader_gives_is_compared_but_not_its_workers(change, cell) -> None:
    pytest.importorskip("torch")

    def script(given: int) -> float:
        task = cell(Template(LOADER).substitute(change=change), given)["made"]
        return fl.run(task=task, out="run", **KEYS | {"versions": 1}).loss

    assert script(1) == script(1 if change else 2)
    if change:
        with pytest.raises(fl.UserError, match=r"^The task was changed .* differs"):
            script(2)


def test_a_finished_sweep_is_refused_too(cell) -> None:
    def script(given: int) -> fl.Sweep:
        task = cell(text_of(CHANGES["one value"]), given)["Mean"]
        return fl.sweep({}, {"quorum": [1, 2]}, task=task, out="sweep", **KEYS)

    assert len(script(1)) == len(script(1)) == 2
    with pytest.raises(fl.UserError, match="X differs"):
        script(2)


@pytest.mark.nightly
@pytest.mark.parametrize("command", [["run", "--clock=virtual"], ["sweep", "--seeds=1"]])
def test_a_command_notices_the_data_of_a_task_in_a_file(command, tmp_path: Path) -> None:
    parts = {"outside": "X = np.load('x.npy')", "value": "X"}
    (tmp_path / "mean.py").write_text(text_of(parts))
    (tmp_path / "e.toml").write_text('experiment.versions = 2\ntask.name = "mean.py:Mean"')
    words = [sys.executable, "-m", "fluffle", command[0], "e.toml", command[1], "--out=out"]

    def said(value: float) -> tuple[int, bool]:
        np.save(tmp_path / "x.npy", np.full(2, value))
        done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True)
        return done.returncode, "X differs" in done.stderr

    assert [said(1), said(1), said(2)] == [(0, False), (0, False), (2, True)]


MODELS = {
    "keras": """
import random
import keras
random.seed()
keras.src.backend.common.global_state.set_global_attribute('global_random_seed', None)
seed = keras.utils.set_random_seed
$before
layers = keras.layers.Dense(30), keras.layers.Dense(2, "softmax")
model = keras.Sequential([keras.Input((4,)), *layers])
$after
made = fl.keras_task(model, (x, y), (x, y))
""",
    "torch": """
import torch
torch.seed()
seed = torch.manual_seed
$before
model = torch.nn.Sequential(torch.nn.Linear(4, 30), torch.nn.Linear(30, 2))
$after
made = fl.torch_task(model, (x, y), (x, y))
""",
}
DATA = """
import numpy as np
import fluffle as fl
x = np.random.default_rng(0).normal(size=(40, 4)).astype("float32")
y = (x[:, 0] > 0).astype("int64")
given = np.random.default_rng(GIVEN).normal(0, 0.3, (4, 30)).astype("float32")
"""
LOADS = {
    "keras": "model.layers[0].set_weights([given, np.zeros(30)])",
    "torch": "model[0].load_state_dict({'weight': torch.tensor(given.T)}, strict=False)",
}


@pytest.mark.nightly
@pytest.mark.parametrize(
    "framework",
    [
        pytest.param("keras", marks=pytest.mark.tensorflow),
        pytest.param("torch", marks=pytest.mark.extras),
    ],
)
@pytest.mark.parametrize("first", ["random", "partly loaded", "seeded"])
def test_other_first_weights_are_refused_but_another_draw_is_not(framework, first, cell) -> None:
    if framework == "torch":
        pytest.importorskip("torch")
    before = "seed(GIVEN)" if first == "seeded" else ""
    after = LOADS[framework] if first == "partly loaded" else ""
    text = DATA + Template(MODELS[framework]).substitute(before=before, after=after)

    def script(given: int) -> float:
        return fl.run(task=cell(text, given)["made"], out="run", **KEYS).loss

    assert script(1) == script(1)
    if first == "random":
        assert script(2) == script(1)
    else:
        with pytest.raises(fl.UserError, match=r"model\.\S+ differs"):
            script(2)

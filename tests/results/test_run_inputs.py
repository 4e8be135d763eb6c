"""No command replaces an input, however a run has read it and however its path is spelled."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

import fluffle as fl
from fluffle.commands.app import app
from fluffle.schemas import UserError

TABLE = "ward,age,pain\n" + "".join(f"w{i % 3},{i / 7:.3f},{i % 11 / 3:.3f}\n" for i in range(60))
TASK = """
import numpy as np

import fluffle as fl


class Pain(fl.ArrayTask):
    def dataset(self):
        np.load(self.data_dir / "scales.npz").close()
        for file in self.data_dir.glob("notes-*"):
            file.read_text()
        return fl.read_csv(self.data_dir / "pain.csv", target="pain", client="ward").examples

    def weights(self):
        return {"mean": np.zeros(1)}

    def train(self, weights, client, rng, state):
        return {"mean": np.ones(1)}, 20, {"loss": 1.0}, {}

    def evaluate(self, weights):
        return {"loss": 1.0}
"""
EXPERIMENT = "[task]\nname = 'task.py:Pain'\nclients = 3\n[experiment]\nversions = 2\n"
WRITERS = {
    ".csv": ("export run --format csv", "results run", "study table run"),
    ".npz": ("export run",),
    ".json": ("results run --format json",),
}


def fluffle(line: str) -> BaseException | None:
    return CliRunner().invoke(app, line.split()).exception


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (folder := tmp_path / "project").mkdir()
    monkeypatch.chdir(folder)
    texts = {"pain.csv": TABLE, "task.py": TASK, "experiment.toml": EXPERIMENT}
    for name, text in {**texts, "notes-1.json": "{}", "unrelated.csv": "a\n1\n"}.items():
        Path(name).write_text(text)
    np.savez("scales.npz", age=np.ones(1))
    np.savez("first.npz", mean=np.ones(1))
    assert fluffle("run experiment.toml --clock virtual --out run --initial first.npz") is None
    return folder


def spellings(name: str, suffix: str) -> Iterator[str]:
    if name.endswith(suffix):
        yield from (name, f"run/../{name}", os.path.abspath(name))
    for link in (os.symlink, os.link):
        link(name, f"link{suffix}")
        yield f"link{suffix}"
        os.unlink(f"link{suffix}")


def check_is_kept(*names: str) -> None:
    for name in names:
        before = Path(name).read_bytes()
        for suffix, lines in WRITERS.items():
            for out in spellings(name, suffix):
                for line in lines:
                    assert "is an input" in str(fluffle(f"{line} --out {out}")), (line, name)
        assert Path(name).read_bytes() == before


def test_no_input_is_replaced():
    check_is_kept("pain.csv", "scales.npz", "notes-1.json", "first.npz", "task.py")
    check_is_kept("experiment.toml", "run/ledger.sqlite", "run/provenance.json")


def test_inputs_are_found_after_the_project_has_moved(project, monkeypatch):
    monkeypatch.chdir(shutil.move(project, project.with_name("moved")))
    check_is_kept("pain.csv", "notes-1.json", "first.npz")


def test_a_run_without_a_list_keeps_what_its_readers_and_its_code_name():
    Path("run/.inputs.json").unlink()
    check_is_kept("pain.csv", "scales.npz")


def test_a_named_file_and_earlier_outputs_are_replaced():
    for _ in range(2):
        assert fluffle("results run --out unrelated.csv") is None
        fl.load("run").export("npz", out="out.npz")
        fl.load("run").export("csv")
        np.load("out.npz").close()
        assert fluffle("run experiment.toml --clock virtual --out run --initial first.npz") is None
    assert "versions" in Path("unrelated.csv").read_text()
    assert Path("out.names.json").exists()


@pytest.mark.parametrize("name", ["out.names.json", "out.encoding.json"])
def test_a_file_beside_the_named_one_is_kept(name):
    Path(name).write_text('{"age": "at admission"}')
    with pytest.raises(UserError, match=f"{name} already exists"):
        fl.load("run").export("npz", out="out.npz")
    assert [path.name for path in Path().glob("out.*")] == [name]
    assert "admission" in Path(name).read_text()


def test_python_keeps_the_inputs_of_a_sweep_and_of_a_prediction():
    with pytest.raises(UserError, match="is an input"):
        fl.sweep("experiment.toml", out="sweep", progress=False).save_table("pain.csv")
    Path("new.csv").write_text(TABLE)
    with pytest.raises(UserError):  # this task cannot predict
        fl.load("run").predict("new.csv")
    with pytest.raises(UserError, match="is an input"):
        fl.load("run").export("csv", out="new.csv")

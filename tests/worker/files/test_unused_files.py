"""Every reader of a folder uses each file, or counts it in its line."""

import logging
import re
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import Image

import fluffle as fl
from fluffle.worker.data.readings import end_run
from fluffle.worker.tasks.internals import TaskInternals
from tests.scans import AGE, save
from tests.worker.files.scan_checks import ONES, declared, fit


@pytest.fixture(autouse=True)
def _forget_readings():
    yield
    end_run()


def tables(top, _):
    for name in "ab":
        (top / f"{name}.csv").write_text("age,y\n31,0\n47,1\n")
    return fl.read_csv(top, target="y").understood


def study(top, caplog):
    tables(top, caplog)
    (top / "a.toml").touch()
    columns = declared([AGE, {"name": "y", "role": "target", "range": [0, 1]}])
    task = SimpleNamespace(_fluffle=TaskInternals(columns=columns), clients=2, data_dir=top)
    with caplog.at_level(logging.INFO, "fluffle"):
        fl.StudyTable(task).read()
    return next(line for line in caplog.messages if line.startswith(f"{top.name}: 2 clients"))


def arrays(top, _):
    np.savez(top / "a.npz", x=np.eye(2), y=[0, 1])
    return fl.read_npz(top).understood


def pictures(top, _):
    for name in "ab":
        Image.new("L", (2, 2)).save(top / name / "1.png")
    return fl.read_images(top, size=(2, 2)).understood


def scans(top, _):
    for name in "ab":
        save(top / name / "1.nii", ONES)
    return fit(top, ("a/{patient}.nii", "b/{patient}.nii")).notes[0]


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("reader", [tables, study, arrays, pictures, scans])
def test_every_other_file_is_counted(reader, seed, tmp_path, caplog):
    rng = np.random.default_rng(seed)
    for folder in ("a/old", "b/x/y"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "a/circle").symlink_to(tmp_path)
    others = {"a/circle"}
    for number in range(7 * seed):
        folder = rng.choice(["", "a/", "a/old/", "b/x/y/"])
        endings = [".txt", ".json", *[".csv", ".png", ".npz", ".nii"] * (len(folder) > 2)]
        others.add(name := f"{folder}n{number}{rng.choice(endings)}")
        (tmp_path / name).touch()
        (tmp_path / folder / f".hidden{number}").touch()
    said = reader(tmp_path, caplog).partition("left out: ")[2]
    count, names = re.fullmatch(r"(?:(\d+) files \()?(.*?)(?: and \d+ others\))?", said).groups()
    named = names.split(", ")
    assert int(count or len(named)) == len(others)
    assert {*named} <= others
    assert {Path(one).suffix for one in named} == {Path(one).suffix for one in others}


@pytest.mark.parametrize(
    ("end", "warns"),
    [("_mask.png", 1), (" - Copy.jpg", 1), (".png", 1), ("_2.jpg", 0), ("0.jpg", 0)],
)
def test_masks_and_copies_among_pictures_cause_a_warning_whose_remedy_works(end, warns, tmp_path):
    (tmp_path / "ill").mkdir()
    for name in (f"case{number}{one}" for number in (1, 2, 3) for one in (".jpg", end)):
        Image.new("L", (2, 2)).save(tmp_path / "ill" / name)
    remedies = re.findall(r'files="(.*?)"', fl.read_images(tmp_path, size=(2, 2)).understood)
    again = [fl.read_images(tmp_path, size=(2, 2), files=one) for one in remedies]
    assert [(len(data.y), data.doubts) for data in again] == [(3, ()), (6, ())] * warns


def test_an_image_without_its_mask_is_counted_apart_from_stray_files(tmp_path):
    for folder, count in (("a", 30), ("b", 29)):
        for patient in range(count):
            save(tmp_path / folder / f"{patient}.nii", ONES)
    (tmp_path / "notes.txt").touch()
    notes = fit(tmp_path, ("a/{patient}.nii", "b/{patient}.nii")).notes
    assert notes == ["left out: notes.txt, 1 file of incomplete examples"]

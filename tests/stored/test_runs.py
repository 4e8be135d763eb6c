"""A run of each format of checkpoints, formulas and clients' states opens and continues."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from fluffle.simulation.checkpoints import Checkpoint, UnusableCheckpoint
from tests.stored.checks import check_continues, check_read, expected_of, of_release
from tests.stored.commands import ask, asked, fluffle, versions

pytestmark = pytest.mark.usefixtures("unpacked")


#: The release, and a stopped run that it has written.
STOPPED = {
    "paced 1, checkpoint 1": ("5e5d2ac1", "paced-virtual-stopped"),
    "states in checkpoint 1": ("5e5d2ac1", "state-virtual-stopped"),
    "balanced 1": ("a3a11c07", "balanced-virtual-stopped"),
    "balanced 2": ("701c6068", "balanced-virtual-stopped"),
    "balanced 3, sparse updates": ("9a5bdb99", "sparse-virtual-stopped"),
    "balanced 4": ("adc45d4e", "default_unequal-virtual-stopped"),
    "paced 2": ("adc45d4e", "paced_unequal-virtual-stopped"),
    "balanced 5": ("89be8c91", "default-virtual-stopped"),
    "balanced 5, real clock": ("89be8c91", "real-real-stopped"),
}
PAUSE = "participation.pause_s=[0.3,0.5]"
each_run = pytest.mark.parametrize(("release", "name"), STOPPED.values(), ids=STOPPED)


@each_run
def test_a_run_is_read_as_its_release_read_it(release: str, name: str) -> None:
    check_read(Path("runs", name), expected_of(release)[name])


@each_run
def test_a_run_continues_without_training_again(release: str, name: str) -> None:
    check_continues(Path("runs", name), expected_of(release))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "name", "keys"),
    [
        ("6f1d0fa", "state-stopped", ("state.toml", "--set", PAUSE, "--set", "versions=5")),
        ("9a5bdb99", "states-real-sent", ("states.toml",)),
    ],
    ids=["on the workers' disk", "in the ledger"],
)
def test_a_run_continues_with_the_states_of_its_clients(name: str, keys: tuple[str, ...]) -> None:
    run = Path("runs", name)
    before = versions(run)
    summary = asked("run", *keys, "--clock", "real", "--slots", 2, "--out", run)
    assert (summary["status"], versions(run)[: len(before)]) == ("finished", before)
    assert len(versions(run)) > len(before)
    # Each client counts its trainings in its state.
    counted = "SELECT client, metrics FROM updates WHERE disposition = 'counted' AND version > 0"
    turns: dict[str, list[int]] = {}
    for client, metrics in ask(run, counted):
        turns.setdefault(client, []).append(json.loads(metrics)["turns"])
    assert all(sorted(own) == [*range(1, len(own) + 1)] for own in turns.values())


@of_release("5e5d2ac1")
def test_a_flipped_bit_that_hides_states_is_noticed(tmp_path: Path) -> None:
    run = shutil.copytree(Path("runs/state-virtual-stopped"), tmp_path / "run")
    (path,) = run.glob(".checkpoint/*/state.zip")
    content = bytearray(path.read_bytes())
    content[content.rindex(b"clients/0") - 13] ^= 128  # the length of this entry's comment
    path.write_bytes(content)
    with pytest.raises(UnusableCheckpoint, match="damaged"):
        Checkpoint(run)


@pytest.mark.slow
@of_release("89be8c91")
def test_a_run_opens_if_its_code_imports_a_name_that_is_gone() -> None:
    run = Path("runs/default-virtual")
    for file in (Path("task.py"), run / "code/task.py"):
        file.write_text(f"import fluffle.api.runs\n{file.read_text()}")
    assert asked("show", run)["summary"]["versions"] == 24
    for words in (["status"], ["results"], ["report"], ["export", "--format", "npz"]):
        code, _, err = fluffle(words[0], run, *words[1:])
        assert code == 0, err


@pytest.mark.extras
@of_release("a3a11c07")
def test_a_run_of_a_language_model_continues() -> None:
    pytest.importorskip("peft")
    check_continues(Path("runs/language-virtual-stopped"), expected_of("a3a11c07"), rel=1e-3)


@pytest.mark.extras
@of_release("3bd0e44")
def test_a_run_of_flower_continues() -> None:
    pytest.importorskip("flwr")
    run = Path("runs/flower-real-stopped")
    # Flower changes its process.
    command = [sys.executable, "-m", "fluffle", "flower", "pull", "--out", str(run), "--json"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    summary = json.loads(done.stdout.splitlines()[-1])
    assert summary["versions"] == expected_of("3bd0e44")[f"{run.name} resumed"]["versions"]
    assert asked("verify", run)["problems"] == []

"""Step 6 of the tutorial: three machines in containers, and then one outside of Docker."""

import json
import secrets
import shlex
import shutil
import subprocess
import zipfile
from io import BytesIO
from pathlib import Path

import h5py
import pytest

from tests.compose.stack import PATIENCE_S, ROOT, free_port
from tests.docs import example
from tests.integration.processes import Started, wait_until

pytestmark = [
    pytest.mark.compose,
    pytest.mark.usefixtures("engine"),
    pytest.mark.timeout(1800),
    pytest.mark.nightly,
]

PAGE = "docs/tutorial/6-machines.md"


def types(containing: str, *lines: int) -> str:
    block = example(PAGE, containing).splitlines()
    return shell("\n".join(block[line] for line in lines))


def shell(commands: str) -> str:
    done = subprocess.run(["bash", "-ec", commands], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr[-5000:]
    return done.stdout


def effect_at(machine: str, folder: Path = Path("machines")) -> float:
    """The weight of the discount in the machine's model; 0 if it has no model."""
    try:
        with zipfile.ZipFile(folder / machine / "current" / machine / "model.keras") as model:
            weights = h5py.File(BytesIO(model.read("model.weights.h5")))
    except FileNotFoundError:
        return 0.0
    return float(weights["layers/dense/vars/0"][0, 0])


def test_the_machines_follow_their_rows_and_a_real_one_joins(tmp_path, monkeypatch, request):
    port = free_port()
    monkeypatch.setenv("PATH", f"{ROOT / '.venv/bin'}", prepend=":")
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", f"fluffle-test-{secrets.token_hex(3)}")
    monkeypatch.setenv("CENTRE_PORT", str(port))
    monkeypatch.chdir(tmp_path)
    types("fluffle init", 0)
    monkeypatch.chdir("shops")
    request.addfinalizer(
        lambda: print(shell("docker compose logs; docker compose --profile demo down -v -t 1"))
    )

    def learns(effect):
        machines = ("north", "south", "west")
        wait_until(lambda: all(effect(effect_at(one)) for one in machines), patience_s=PATIENCE_S)

    types("fluffle init", 2, 3)
    learns(lambda effect: abs(effect - 1) < 0.3)
    wait_until(lambda: "rests" in types("fluffle status", 0), patience_s=PATIENCE_S)
    assert json.loads(types("fluffle status", 1))["version"] > 0
    types("--effect 3", 0)
    learns(lambda effect: effect > 2.2)
    logs = shell("docker compose logs; docker compose down --timeout 5")
    print(logs)
    assert "rejected" not in logs
    assert "not shared" not in logs

    # This machine plays east. Its Fluffle is installed already.
    for file, before, after in (
        ("experiment.toml", '"north", "south", "west"', '"east"'),
        (".env", "COMPOSE_PROFILES=demo\nRUN=demo", "RUN=first"),
        (".env", "CENTRE=localhost", "CENTRE=127.0.0.1"),
    ):
        Path(file).write_text(Path(file).read_text().replace(before, after))
    types("rsync", 0)
    east = shutil.copytree("machines/east", tmp_path / "east")
    shutil.copy("my_task.py", east)
    command = example(PAGE, "rsync").partition("./fluffle ")[2].partition(" > log")[0]
    command = command.replace("centre.example.org", f"127.0.0.1:{port}")
    command = command.replace("/srv/sales.csv", str(Path("machines/west/rows.csv").absolute()))
    with monkeypatch.context() as there:
        there.chdir(east)
        machine = Started(shlex.split(command), tmp_path / "east.log", fresh=True)
    request.addfinalizer(lambda: (machine.kill(), print(machine.output)))
    wait_until(lambda: effect_at("east", tmp_path) > 2, machine, patience_s=PATIENCE_S)

"""Everything that release 0.3.0 (5e5d2ac1) offered to programs is still there."""

from __future__ import annotations

import gzip
import http.client
import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.stored import interface
from tests.stored.commands import HERE, asked, fluffle, unpack

OFFERED = json.loads(gzip.decompress((HERE / "5e5d2ac1" / "interface.json.gz").read_bytes()))
QUICK = ("--clock", "virtual", "--set", "versions=3")
SWEEP = ("--grid", "quorum=2,3", "--seeds", 2, "--target", 0.5)
#: Commands with ``--json``. Later ones read what earlier ones write.
COMMANDS = {
    "run": ("run", "paced.toml", *QUICK, "--out", "new/run"),
    "run with privacy": ("run", "private.toml", *QUICK, "--out", "new/private"),
    "sweep": ("sweep", "paced.toml", *QUICK, *SWEEP, "--out", "new/sweep"),
    "results": ("results", "new/sweep", "--target", 0.5),
    "results --over-seeds": ("results", "new/sweep", "--over-seeds"),
    "show": ("show", "new/run"),
    "show of own models": ("show", "runs/torch-virtual"),
    "show of a Flower app": ("show", "runs/flower-virtual-stopped"),
    "status": ("status", "new/run"),
    "status of sites": ("status", "runs/study"),
    "verify": ("verify", "new/run", "--replay"),
    "keys": ("keys", "quorum"),
    "data list": ("data", "list"),
    "audit verify": ("audit", "verify", "sites/north/audit.jsonl"),
    "site studies": ("site", "studies", "sites/north"),
}


@pytest.fixture
def stored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    unpack("5e5d2ac1/stored.tar.gz", tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TINY_COUNT", str(tmp_path / "trainings"))


def breaks(part: str, now: dict[str, Any], only_these: bool = False) -> list[str]:
    then = {name: was for name, was in OFFERED[part].items() if name in now or not only_these}
    assert then
    return [*interface.broken({part: then}, {part: json.loads(json.dumps(now))})]


@pytest.mark.parametrize("part", ["names", "commands", "keys"])
def test_names_flags_and_keys_stay(part: str) -> None:
    assert breaks(part, getattr(interface, part)()) == []


def test_a_removed_flag_and_another_default_would_be_noticed() -> None:
    commands = interface.commands()
    del commands["fluffle run"]["flags"]["--out"]
    assert breaks("commands", commands) == ["commands: fluffle run --out is gone"]
    keys = interface.keys()
    keys["training.epochs"]["default"] = 7
    assert breaks("keys", keys) == ["keys: training.epochs default was 1, is 7"]


@pytest.mark.usefixtures("stored")
def test_prometheus_metrics_stay() -> None:
    assert breaks("metrics", interface.metrics("runs/study")) == []


@pytest.mark.usefixtures("stored")
def test_the_keys_of_json_stay() -> None:
    found = {name: interface.paths(asked(*words)) for name, words in COMMANDS.items()}
    fluffle("export", "new/run", "--format", "jsonl", "--out", "new/run/metrics.jsonl")
    for name in ("metrics.jsonl", "events.jsonl"):
        lines = Path("new/run", name).read_text().splitlines()
        found[name] = interface.paths([*map(json.loads, lines)])
    assert breaks("json", found, only_these=True) == []


@pytest.mark.usefixtures("stored")
def test_exit_codes_stay() -> None:
    for file in Path("runs/extras-virtual/weights").iterdir():
        file.write_bytes(file.read_bytes()[:-1] + b"x")
    commands = {
        "verify of a damaged run": ("verify", "runs/extras-virtual"),
        "verify of no run": ("verify", "nothing"),
        "run with an unknown key": ("run", "paced.toml", "--set", "aggregation.nothing=1"),
        "run of no file": ("run", "nothing.toml"),
        "run of a finished run": ("run", "paced.toml", "--out", "runs/paced-real", "--json"),
        "run of one turn": ("run", "paced.toml", "--one-turn", "0"),
        "rollback": ("rollback", "runs/study", "--before-site", "north", "--out", "new/back"),
        "approval of no study": ("site", "approve", "sites/north", "0" * 12, "--data", "."),
    }
    codes = {name: fluffle(*words)[0] for name, words in commands.items()}
    assert breaks("exit codes", codes) == []


@pytest.mark.usefixtures("stored")
def test_the_routes_of_the_live_page_stay() -> None:
    words = [sys.executable, "-m", "fluffle", "watch", "runs/study", "--port", "0"]
    routes, keys = {}, {}
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as page:
        try:
            addresses = (re.search(rb"127.0.0.1:(\d+)", line) for line in page.stdout)
            port = int(next(filter(None, addresses))[1])
            for route in OFFERED["routes"]:
                connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
                connection.request("GET", route)
                answer = connection.getresponse()
                routes[route] = [answer.status, answer.getheader("content-type").split(";")[0]]
                if route == "/events":
                    event = json.loads(answer.readline().removeprefix(b"data: "))
                    keys["watch /events"] = interface.paths(event)
                connection.close()
        finally:
            page.terminate()
    assert breaks("routes", routes) + breaks("json", keys, only_these=True) == []

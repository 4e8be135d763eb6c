"""The story of docs/studies.md, with its commands as they stand there, on a broker with TLS."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import numpy as np
import pandas as pd
import pytest

import fluffle as fl
from fluffle.aggregator.ledger.view import opened
from fluffle.broker.admin.node import free_tcp_ports
from fluffle.worker.site import audit
from tests.broker.tls import Certificates
from tests.docs import ROOT, blocks, example
from tests.integration.processes import Start, Started, verified, wait_until
from tests.node import Node
from tests.sites.test_site import says

PAGE = "docs/studies.md"
HOSPITALS = ("north", "south", "west")

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow, pytest.mark.timeout(600)]


@dataclass
class Reader:
    """A person who types the lines of the page, and fills in what differs on this machine."""

    start: Start
    monkeypatch: pytest.MonkeyPatch
    host: str
    #: The hash that the page calls HASH.
    study: str = ""
    untyped: set[str] = field(default_factory=set)
    services: list[Started] = field(default_factory=list)

    def __post_init__(self) -> None:
        shell = [text for language, text in blocks(PAGE) if language == "sh"]
        self._lines = "".join(shell).splitlines()
        self.untyped = set(self._lines)

    def words(self, containing: str, site: str = "north") -> list[str]:
        """The arguments of the only line that ends with this text, or else contains it."""
        lines = [line for line in self._lines if line.endswith(containing)]
        (line,) = lines or [line for line in self._lines if containing in line]
        self.untyped.discard(line)
        line = line.replace("broker.example.org", self.host).replace("HASH", self.study)
        return shlex.split(os.path.expandvars(line.replace("north", site)))[1:]

    def export(self, containing: str) -> None:
        for word in self.words(containing):
            self.monkeypatch.setenv(*word.split("=", 1))

    def types(self, containing: str, site: str = "north") -> str:
        return says(*self.words(containing, site))

    def leaves_running(self, containing: str, site: str = "north") -> None:
        self.services.append(self.start(*self.words(containing, site)))

    def waits_for(self, containing: str) -> str:
        """Run a command in a process of its own, until it has ended well."""
        command = self.start(*self.words(containing))
        wait_until(lambda: command.process.poll() is not None, *self.services)
        assert command.wait() == 0, command.output
        return command.output

    def proposes(self, experiment: str) -> None:
        # In a process of its own, because a process reads a task's files only once.
        self.study = self.waits_for(f"propose examples/hospitals/{experiment}").split()[-1]
        for site in HOSPITALS:
            self._sees_proposal(site)

    def _sees_proposal(self, site: str) -> None:
        waiting = f"{self.study[:12]}  waiting"
        wait_until(lambda: waiting in self.types("site studies north", site), *self.services)


@pytest.fixture
def reader(start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Reader]:
    """A person in a checkout, with a broker that has TLS and the management API."""
    shutil.copytree(ROOT / "examples/hospitals", tmp_path / "examples/hospitals")
    monkeypatch.chdir(tmp_path)
    certificates = Certificates(tmp_path)
    (port,) = free_tcp_ports(1)
    settings = {
        "listeners.ssl.default": f"127.0.0.1:{port}",
        "ssl_options.certfile": str(certificates.file("server.pem")),
        "ssl_options.keyfile": str(certificates.file("server.key")),
    }
    with Node(settings=settings, management=True) as node:
        who = urlsplit(node.url).netloc.rpartition("@")[0]
        monkeypatch.setenv("API", node.management_url.replace("://", f"://{who}@"))
        yield Reader(start, monkeypatch, f"localhost:{port}")


def status(run: str) -> dict[str, Any]:
    return json.loads(says("status", f"runs/{run}", "--json"))["run"]


def kept_model(site: str, run: str) -> Path:
    return Path(site, "models", status(run)["run_id"])


def is_held_out(patient: int) -> bool:
    return int.from_bytes(hashlib.sha256(f"0:{patient}".encode()).digest()) < 0.4 * 2**256


def held_out(data: str, target: str, folder: Path) -> tuple[np.ndarray, np.ndarray]:
    """The inputs and outcomes of a hospital's held-out patients, with the encoding in a site's
    folder of a model, computed without Fluffle.
    """
    rows = pd.read_csv(f"data/{data}/patients.csv")
    rows = rows[rows.patient.map(is_held_out)]
    inputs = []
    for column in json.loads((folder / "model.encoding.json").read_text())["columns"]:
        cells = rows[column["name"]]
        inputs += [cells == category for category in column.get("categories", ())]
        if "standardize" in column:
            mean, deviation = column["standardize"]
            inputs.append((cells.fillna(column["fill"]) - mean) / deviation)
        if column.get("mark_missing"):
            inputs.append(cells.isna())
    return np.column_stack(inputs).astype(float), (rows[target] == "yes").to_numpy()


def auc_of(w: np.ndarray, x: np.ndarray, y: np.ndarray) -> float:
    scores = x @ w
    return float(np.mean(scores[y, None] > scores[~y]))


def compared_at(site: str, run: str, data: str, target: str) -> dict[str, Any]:
    """The AUCs in a site's comparison, whose federated one must be that of the stored model."""
    folder = kept_model(site, run)
    report = folder / "report.json"
    wait_until(lambda: report.exists() and "compared_with_alone" in report.read_text())
    aucs = json.loads(report.read_text())["compared_with_alone"]["metrics"]["auc"]
    expected = auc_of(np.load(folder / "model.npz")["w"], *held_out(data, target, folder))
    assert aucs["federated"] == pytest.approx(expected, abs=1e-3)
    low, high = aucs["interval"]
    assert low < aucs["federated"] - aucs["alone"] < high
    return aucs


def shows(output: str, containing: str) -> bool:
    """Whether the output has a block of the page. The sites' noise changes its numbers, the widths
    of its columns, a verdict at the edge, and which of the two large sites is the typical one.
    """
    block = " ".join(example(PAGE, containing).strip("…\n ").split())
    texts = map(re.escape, re.split(r"[-+]?\d+(?:\.\d+)?", block))
    pattern = "[-+0-9.e]+".join(texts).replace("north", "(north|south)")
    pattern = pattern.replace(re.escape("no clear difference"), "[a-z ]+")
    return bool(re.search(pattern, " ".join(output.split())))


def without_hashes(text: str) -> str:
    return re.sub("[0-9a-f]{12}", "HASH", text)


def logged(site: str, what: str) -> list[dict[str, Any]]:
    return [entry for entry in audit.read(Path(site, "audit.jsonl")) if entry["what"] == what]


def examples_of(site: str, run: str) -> set[int]:
    """How many examples the aggregator has counted in the updates of a site."""
    with opened(Path("runs", run)) as ledger:
        return {n for (n,) in ledger.query("SELECT examples FROM updates WHERE client = ?", site)}


def test_three_hospitals_serve_two_studies(reader: Reader) -> None:
    # Given three hospitals without a task, whose sites are started once
    reader.types("--no-pool --api $API")
    subprocess.run([sys.executable, *reader.words("make_data.py")], check=True)
    for site in HOSPITALS:
        reader.types("policy.toml --api $API", site)
        reader.types("init north.invitation.json north", site)
        reader.leaves_running("site join", site)
    reader.export("export FLUFFLE_TLS_CA")
    reader.leaves_running("fluffle evaluator")
    reader.export("export BROKER")

    # When all approve a first study, then its statistics find the wrong unit
    reader.proposes("readmit")
    for site in HOSPITALS:
        assert "class Logistic(ArrayTask):" in reader.types("site studies north HASH", site)
        reader.types("site approve north", site)
    assert shows(reader.waits_for("readmit.toml --broker $BROKER"), "creatinine differs")

    # When the organiser pastes the encoding of the other two, and all approve again
    statistics = reader.waits_for("$BROKER --set 'participation")
    assert shows(statistics, "mark_missing=")
    task = Path("examples/hospitals/patients.py")
    pasted = "".join(re.findall(r"^\w+=.*,\n", statistics, re.M))
    task.write_text(re.sub(r"(?s)categories=.*standardize=True,\n", pasted, task.read_text()))
    reader.proposes("readmit")
    assert '  -        fill="mean",\n' in reader.types("site studies north HASH")
    reader.types("--html")
    for site in HOSPITALS:
        reader.types("site approve north", site)

    # When the site with the wrong unit joins anyway, then its metrics give it away
    reader.waits_for("runs/readmit --set 'participation")
    reader.waits_for("experiment.versions=12")
    assert shows(reader.types("fluffle status"), "west: version")

    # When its data are corrected and the run is rolled back
    reader.types("site approve west")
    assert "begins with version 10 of runs/readmit" in reader.types("fluffle rollback")
    reader.waits_for("$BROKER --out runs/readmit-2")

    # Then every site has a good model, and the small one is not clearly better alone
    folders = dict(zip(HOSPITALS, ("north", "south", "west-corrected"), strict=True))
    aucs = {site: compared_at(site, "readmit-2", folders[site], "readmitted") for site in folders}
    assert all(one["federated"] > 0.72 for one in aucs.values())
    assert aucs["west"]["interval"][1] > 0
    at_west = kept_model("west", "readmit-2")
    assert shows((at_west / "report.txt").read_text(), "trained alone")
    # And the best version has the highest AUC of all patients
    reader.types("fluffle export")
    w = np.load("readmit.npz")["trainable/w"]
    parts = [held_out(data, "readmitted", at_west) for data in folders.values()]
    exact = auc_of(w, *map(np.concatenate, zip(*parts, strict=True)))
    run = fl.load("runs/readmit-2")
    best = status("readmit-2")["best_version"]
    np.testing.assert_array_equal(w, run.weights(best)["trainable/w"])
    wait_until(lambda: "best version is" in (at_west / "report.txt").read_text())
    np.testing.assert_array_equal(w, np.load(at_west / "best.npz")["w"])
    assert run.history.auc[best] == run.history.auc.max() == pytest.approx(exact, abs=0.01)

    # When a patient is removed, and two of three approve a second study with the same shapes
    table = pd.read_csv("data/north/patients.csv")
    trained = table.index[~table.patient.map(is_held_out)]
    table.drop(trained[0]).to_csv("data/north/patients.csv", index=False)
    first = reader.study
    reader.proposes("diabetes")
    for site in ("north", "south"):
        reader.types("site approve north", site)
    reader.types("site reject west")
    polls = without_hashes(example(PAGE, "rejected: Our")).removeprefix("…\n")
    wait_until(lambda: polls in without_hashes(reader.types("study status")), *reader.services)
    reader.waits_for("--out runs/diabetes")

    # Then the two have a model that is good for the new task, made without that patient
    for site in ("north", "south"):
        assert compared_at(site, "diabetes", site, "diabetes")["federated"] > 0.72
    assert examples_of("north", "readmit-2") == {len(trained)}
    assert examples_of("north", "diabetes") == {len(trained) - 1}
    before, after = logged("north", "run")[-2:]
    assert (before["study"], after["study"]) == (first, reader.study)
    assert before["data_sha256"] != after["data_sha256"]
    assert after["policy"].keys() == {"evaluation", "statistics", "alone"}
    # And the third has run none of its code
    assert not examples_of("west", "diabetes")
    assert not list(Path("west").rglob("diabetes.py"))
    assert not kept_model("west", "diabetes").exists()

    # When a site withdraws, then the organiser sees that
    for line in ("users passwords --no-pool --federation", "--out north-2", "init north-2"):
        reader.types(line)
    wait_until(Path("north/federations/second/audit.jsonl").exists, *reader.services)
    reader.types("site withdraw south")
    wait_until(lambda: "south  withdrawn" in reader.types("study status"), *reader.services)
    for run in ("readmit", "readmit-2", "diabetes"):
        verified(reader.start, Path("runs", run))
    for site in HOSPITALS:
        says("site", "leave", site)
        says("audit", "verify", f"{site}/audit.jsonl")
        assert len(logged(site, "begin")) == 1
    assert not reader.untyped

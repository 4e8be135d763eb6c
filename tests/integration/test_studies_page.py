"""The commands of docs/organiser.md and of three_hospitals.md, on a broker with TLS."""

import base64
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
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.strategies.methods.balanced.cache_entries import entry_of, last_deltas
from fluffle.broker.admin.private_server import free_tcp_ports
from fluffle.site import audit_log
from fluffle.site.studies.store import StudyStore
from fluffle.site.studies.withheld_errors import WithheldErrors
from tests.broker.tls import Certificates
from tests.browser import chromium
from tests.cli import says
from tests.docs import ROOT, blocks, example
from tests.integration.processes import Start, Started, verified, wait_until
from tests.node import Node
from tests.site.page_driver import Person

PAGE = "tests/integration/three_hospitals.md"
HOSPITALS = ("north", "south", "west")
WITHOUT_WEST = '--set=participation.residents=["north", "south"]'

pytestmark = [pytest.mark.rabbitmq, pytest.mark.timeout(600), pytest.mark.nightly]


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
        shell.append(example("docs/organiser.md", "fluffle broker users"))
        self._lines = "".join(shell).replace(" &\n", "\n").splitlines()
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

    def leaves_running(self, containing: str, site: str = "north", *more: str) -> Started:
        self.services.append(self.start(*self.words(containing, site), *more))
        return self.services[-1]

    def waits_for(self, containing: str, *more: str) -> str:
        """Run a command in a process of its own, until it has ended well."""
        command = self.start(*self.words(containing), *more)
        wait_until(lambda: command.process.poll() is not None, *self.services)
        assert command.wait() == 0, command.output
        return command.output

    def proposes(self, experiment: str, *more: str) -> None:
        # In a process of its own, because a process reads a task's files only once.
        self.study = self.waits_for(f"propose examples/hospitals/{experiment}", *more).split()[-1]

    def sees_proposal(self, site: str) -> None:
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


def clean(
    site: str, target: str, folder: Path, held_out: bool = True
) -> tuple[np.ndarray, np.ndarray]:
    """The inputs and outcomes in a hospital's clean table, with the encoding in a site's folder of
    a model, computed without Fluffle.
    """
    rows = pd.read_csv(f"data/clean/{site}.csv")
    rows = rows[rows.patient.map(is_held_out) == held_out]
    inputs = []
    for column in json.loads((folder / "model.encoding.json").read_text())["columns"]:
        cells = rows[column["name"]]
        inputs += [cells == category for category in column.get("categories", ())]
        if "standardize" in column:
            mean, deviation = column["standardize"]
            inputs.append((cells.fillna(mean) - mean) / deviation)
        if column.get("mark_missing"):
            inputs.append(cells.isna())
    return np.column_stack(inputs).astype(float), (rows[target] == "yes").to_numpy()


def plain_fedavg(tables: list[tuple[np.ndarray, np.ndarray]]) -> np.ndarray:
    """The weights of readmit.toml, and then the bias."""
    w = np.zeros(tables[0][0].shape[1] + 1)
    for _ in range(10):
        deltas = []
        for inputs, y in tables:
            x = np.c_[inputs, np.ones(len(y))]
            delta = np.zeros_like(w)
            for _ in range(5):
                delta -= x.T @ (1 / (1 + np.exp(-x @ (w + delta))) - y) / len(y)
            deltas.append(delta * min(1, 0.5 / np.linalg.norm(delta)))
        w += np.average(deltas, axis=0, weights=[len(y) for _, y in tables])
    return w


def auc_of(w: np.ndarray, x: np.ndarray, y: np.ndarray) -> float:
    scores = x @ w
    return float(np.mean(scores[y, None] > scores[~y]))


def compared_at(site: str, run: str, target: str) -> dict[str, Any]:
    """The AUCs in a site's comparison, whose federated one must be that of the stored model."""
    folder = kept_model(site, run)
    report = folder / "report.json"
    wait_until(lambda: report.exists() and "compared_with_alone" in report.read_text())
    aucs = json.loads(report.read_text())["compared_with_alone"]["metrics"]["auc"]
    expected = auc_of(np.load(folder / "model.npz")["w"], *clean(site, target, folder))
    assert aucs["federated"] == pytest.approx(expected, abs=1e-3)
    low, high = aucs["interval"]
    assert low < aucs["federated"] - aucs["alone"] < high
    return aucs


def shows(output: str, containing: str) -> bool:
    """Whether the output has a block of the page. The sites' noise changes its numbers, the widths
    of its columns, and a verdict at the edge. … stands for any text.
    """
    block = " ".join(example(PAGE, containing).strip("…\n ").split())
    texts = map(re.escape, re.split(r"[-+]?\d+(?:\.\d+)?", block))
    pattern = "[-+0-9.e]+".join(texts).replace("…", ".*")
    pattern = pattern.replace(re.escape("no clear difference"), "[a-z ]+")
    return bool(re.search(pattern, " ".join(output.split())))


def logged(site: str, what: str) -> list[dict[str, Any]]:
    return [entry for entry in audit_log.read(Path(site, "audit.jsonl")) if entry["what"] == what]


def examples_of(site: str, run: str) -> set[int]:
    """How many examples the aggregator has counted in the updates of a site."""
    with open_ledger(Path("runs", run)) as ledger:
        return {n for (n,) in ledger.query("SELECT examples FROM updates WHERE client = ?", site)}


@pytest.mark.filterwarnings("error:the data frame")
def test_three_hospitals_serve_two_studies(reader: Reader, tmp_path: Path) -> None:
    # Given three hospitals without a task, whose sites are started once
    reader.types("--no-pool --api $API")
    subprocess.run([sys.executable, *reader.words("make_data.py")], check=True)
    for site in HOSPITALS:
        reader.types("policy.toml --api $API", site)
        reader.types("init north.invitation.json north", site)
        reader.leaves_running("site join", site)
    page = reader.leaves_running("site page", "west", "--port=0")
    reader.export("export FLUFFLE_TLS_CA")
    reader.leaves_running("fluffle evaluator")
    reader.export("export BROKER")
    reader.proposes("readmit")
    wait_until(lambda: "Ctrl-C" in page.output, page)
    with chromium(tmp_path) as browser:
        browser.open(re.findall(r"http\S+", page.output)[0])
        person = Person(browser)
        each_approves_once(reader, person)
        the_model_is_that_of_clean_tables(reader)
        first = reader.study
        a_second_study_with_a_late_site(reader)
        a_site_withdraws(reader)
        reader.study = first
        a_retraction_and_a_released_error_arrive(reader)
        the_officer_gets_one_page(reader, person)
    for run in ("readmit", "diabetes"):
        verified(reader.start, Path("runs", run))
    for site in HOSPITALS:
        says("site", "leave", site)
        says("audit", "verify", f"{site}/audit.jsonl")
        assert len(logged(site, "begin")) == 1
    assert not reader.untyped


def each_approves_once(reader: Reader, person: Person) -> None:
    person.sees("The code:")
    person.clicks("The code:")
    person.sees("class Logistic(ArrayTask):")
    person.sees("The site waits for a run.")
    Path("west/mapping.toml").write_text('columns.creatinine.name = "Kreatinin"')
    person.enters(data="../data/west.csv")
    person.clicks("Check the table")
    person.sees("does not fit the study in age, sex, creatinine")
    assert shows(person.reads(), "If the unit")
    for site in HOSPITALS:
        shutil.copy(*reader.words("cp ", site))
    assert Path("west/mapping.toml").read_text() == example(PAGE, "Geschlecht")
    person.clicks("Check the table")
    person.sees("uses 300 of 300 rows")
    person.decides("Approve", "Your Name")
    person.sees("approved by Your Name")
    for site in ("north", "south"):
        reader.sees_proposal(site)
        assert "0.1 to 15 mg/dl" in reader.types("site studies north HASH", site)
        assert "fits: the study uses" in reader.types("studies north HASH --data", site)
        reader.types("site approve north", site)


def the_model_is_that_of_clean_tables(reader: Reader) -> None:
    assert shows(reader.waits_for("--out runs/readmit"), "has mean")
    aucs = {site: compared_at(site, "readmit", "readmitted") for site in HOSPITALS}
    assert all(one["federated"] > 0.72 for one in aucs.values())
    at_west = kept_model("west", "readmit")
    assert shows((at_west / "report.txt").read_text(), "95 % interval")
    run = fl.load("runs/readmit")
    tables = [clean(site, "readmitted", at_west, held_out=False) for site in HOSPITALS]
    last = np.r_[run.weights()["trainable/w"], run.weights()["trainable/b"]]
    np.testing.assert_allclose(last, plain_fedavg(tables), atol=1e-5)
    ages = np.concatenate([x[:, 0] for x, _ in tables])
    assert (ages.mean(), ages.std()) == pytest.approx((0, 1), abs=0.1)
    # The organiser can predict without a site's data
    rows = pd.read_csv("data/clean/west.csv")
    risks = 1 / (1 + np.exp(-tables[2][0] @ last[:-1] - last[-1]))
    np.testing.assert_allclose(run.predict(rows[~rows.patient.map(is_held_out)]), risks, atol=1e-5)
    # The best version has the highest AUC of all patients
    reader.types("fluffle export")
    at_site = at_west / "model.encoding.json"
    x = fl.read_inputs("data/west.csv", like=at_site, mapping="west/mapping.toml")
    np.testing.assert_allclose(x, fl.read_inputs(rows, like="readmit.encoding.json"), atol=1e-4)
    with pytest.raises(fl.UserError, match="has trained with a mapping"):
        fl.read_inputs("data/west.csv", like=at_site)
    w = np.load("readmit.npz")["trainable/w"]
    parts = [clean(site, "readmitted", at_west) for site in HOSPITALS]
    exact = auc_of(w, *map(np.concatenate, zip(*parts, strict=True)))
    best = status("readmit")["best_version"]
    wait_until(lambda: "best version is" in (at_west / "report.txt").read_text())
    np.testing.assert_array_equal(w, np.load(at_west / "best.npz")["w"])
    assert run.history.auc[best] == run.history.auc.max() == pytest.approx(exact, abs=0.01)
    # A rollback keeps the scales, although other sites would give other ones
    says("rollback", "runs/readmit", "--version", 10, "--out", "runs/again")
    reader.waits_for("--out runs/readmit", "--out=runs/again", "--set=versions=1", WITHOUT_WEST)
    assert fl.load("runs/again").experiment.task.columns == run.experiment.task.columns
    assert [len(logged(site, "decision")) for site in HOSPITALS] == [1, 1, 1]
    assert logged("west", "run")[0]["mapping"]["columns"]["creatinine"]["divide_by"] == 88.4


def a_second_study_with_a_late_site(reader: Reader) -> None:
    table = pd.read_csv("data/north.csv")
    trained = table.index[~table.MRN.map(is_held_out)]
    table.drop(trained[0]).to_csv("data/north.csv", index=False)
    reader.proposes("diabetes", WITHOUT_WEST, "--trainings=50")
    lead = reader.start(*reader.words("--out runs/diabetes"))
    wait_until(lambda: "half of its sites" in lead.output, lead)
    reader.sees_proposal("west")
    reader.types("site reject west")
    for site in ("north", "south"):
        reader.types("site approve north", site)
    assert lead.wait() == 0, lead.output
    assert "west   rejected: Our consent" in reader.types("study status")
    for site in ("north", "south"):
        assert compared_at(site, "diabetes", "diabetes")["federated"] > 0.72
    assert examples_of("north", "readmit") == {len(trained)}
    assert examples_of("north", "diabetes") == {len(trained) - 1}
    assert not examples_of("west", "diabetes")
    assert not Path("west/studies", reader.study, "code").exists()
    assert not kept_model("west", "diabetes").exists()


def a_site_withdraws(reader: Reader) -> None:
    def remembered() -> set[str]:
        with open_ledger(Path("runs/diabetes")) as ledger:
            deltas = last_deltas(ledger.load().state)
        return {site for site in HOSPITALS if (one := deltas.get(entry_of(site))) and one.tensors}

    assert remembered() == {"north", "south"}
    # When south withdraws, and west changes its mind
    reader.types("site withdraw south")
    reader.types("site approve north", "west")
    reader.waits_for("--out runs/diabetes", "--set=versions=12")
    # Then south is neither in the strategy's memory nor in the mean, and gets no weights
    assert remembered() == {"north", "west"}
    assert "south (withdrawn)" in says("status", "runs/diabetes")
    run = status("diabetes")
    losses = [site["metrics"]["loss"] for site in run["sites"] if not site["withdrawn"]]
    assert run["metrics"]["loss"] == pytest.approx(np.mean(losses))
    wait_until(lambda: logged("south", "received")[-1]["version"] == 12)
    assert logged("south", "received")[-1]["without_weights"]
    # And west's refusal is solved
    assert [one["client"] for one in run["failed_clients"]] == ["south"]


def a_retraction_and_a_released_error_arrive(reader: Reader) -> None:
    says("study", "retract", reader.study, "--broker", os.environ["BROKER"])
    wait_until(lambda: logged("north", "retraction"))
    failures = WithheldErrors(StudyStore(Path("north")))
    failures.keep(reader.study, "run", "training", ValueError("odd data"))
    says("site", "errors", "north", reader.study, "--release", failures.of(reader.study)[0].id)
    wait_until(lambda: "odd data" in reader.types("study status"))


def the_officer_gets_one_page(reader: Reader, person: Person) -> None:
    says("site", "leave", "west")
    person.sees("The site does not run")
    person.clicks("Result")
    person.sees("95 % interval")
    person.clicks("What has left")
    person.sees("updates of the model: 10 (")
    report = reader.types("site report")
    assert "used: 10 of 50 trainings, 11 of 60 evaluations" in report
    assert "statistics: 1 (" in report
    assert shows(report, "approved by")
    person.sees(re.findall("intact.*", report)[0])
    same = [text.lower().partition("decisions")[2].split() for text in (report, person.reads())]
    assert same[1] == [*same[0], "print", "this", "page"]
    printed = base64.b64decode(person.browser.command("Page.printToPDF")["data"])
    assert len(re.findall(rb"/Type /Page\b", printed)) == 1

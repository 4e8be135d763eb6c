"""A simulation continues from its checkpoint, or says why it begins again."""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import pytest

import fluffle as fl
from fluffle.aggregator.ledger.orphan_files import RECORDED
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.verify import verify
from fluffle.base.toml_text import to_toml
from fluffle.simulation.checkpoint_schedule import EVERY
from fluffle.simulation.checkpoints import CHECKPOINT
from tests.simulation.stopping import TABLES, TASK, experiment, record, start, trained

IN_FLIGHT = TABLES["participation"]["concurrency"]


def run(out: str, **keys: Any) -> fl.Run:
    return fl.run(TABLES, out=out, clock="virtual", progress=False, slots=2, **keys)


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> list[Any]:
    """The record of a run of ``TABLES`` that has never stopped."""
    folder = tmp_path_factory.mktemp("undisturbed")
    (folder / "walk.py").write_text(TASK)
    return record(run(str(folder / "whole"), code=folder).folder)


def command(signals: dict[int, int], versions: int, **environment: str) -> Callable[[], Any]:
    """A function that starts the run "parts". ``signals``: what it receives at which trainings."""
    Path("walk.toml").write_text(to_toml(TABLES | {"experiment": {"versions": versions}}))
    Path("signals").mkdir()
    for training, number in signals.items():
        Path("signals", str(training)).write_text(str(int(number)))
    words = [sys.executable, "-m", "fluffle", "run", "walk.toml", "--clock", "virtual", "--json"]
    words += ["--out", "parts", "--slots", "2"]
    return lambda: subprocess.run(
        words, capture_output=True, text=True, env=os.environ | environment, timeout=250
    )


@pytest.mark.slow
def test_a_run_in_8_bits_continues_exactly(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fluffle.schemas.weights.rounded_model._LEAST_VALUES", 1)
    whole = run("whole", versions=6, bits=8)
    run("parts", versions=3, bits=8)
    assert record(run("parts", versions=6, bits=8).folder) == record(whole.folder)


@pytest.mark.nightly
def test_a_run_that_is_killed_five_times_ends_the_same_and_trains_little_twice(here: Path) -> None:
    whole = run("whole", versions=50)
    all_of_it = trained(here)
    kills = dict.fromkeys(range(30, 180, 30), signal.SIGKILL)
    again = command(kills, 50, **{EVERY: "0.000001s"})
    assert [again().returncode for _ in kills] == [-signal.SIGKILL] * 5
    done = again()
    assert done.returncode == 0, done.stderr
    assert "resuming at version" in done.stderr
    assert record(here / "parts") == record(whole.folder)
    # A start repeats the trainings in flight, and tries a client before the run.
    assert trained(here) <= all_of_it + 6 * (IN_FLIGHT + 2)
    assert fl.load("parts").verify()


@pytest.mark.nightly
def test_ctrl_c_and_sigterm_save_a_checkpoint(here: Path) -> None:
    whole = run("whole", versions=300)
    all_of_it = trained(here)
    again = command({100: signal.SIGINT, 500: signal.SIGTERM}, 300)
    for _ in range(2):
        stopped = again()
        assert (stopped.returncode, "To resume" in stopped.stderr) == (130, True), stopped.stderr
    assert again().returncode == 0
    assert record(here / "parts") == record(whole.folder)
    assert trained(here) <= all_of_it + 3 * (IN_FLIGHT + 2)


@pytest.mark.parametrize(
    ("first", "then"),
    [
        ({"versions": 20}, {"versions": 30}),
        ({"versions": 900, "max_minutes": 1.0}, {"versions": 900, "max_minutes": 1.5}),
    ],
)
def test_a_finished_run_continues_to_a_higher_limit(
    here: Path, first: dict[str, Any], then: dict[str, Any]
) -> None:
    whole = run("whole", keep_updates=True, **then)
    all_of_it = trained(here)
    run("parts", keep_updates=True, **first)
    assert trained(here) > all_of_it / 2
    parts = run("parts", keep_updates=True, **then)
    assert trained(here) < all_of_it / 2
    assert record(parts.folder) == record(whole.folder)
    assert parts.verify(replay=True)


@pytest.mark.slow
def test_what_processes_have_begun_continues_in_threads(
    here: Path, undisturbed: list[Any], caplog: pytest.LogCaptureFixture
) -> None:
    fl.run(TABLES, out="parts", clock="virtual", progress=False, workers=2, versions=6)
    with caplog.at_level("INFO", "fluffle"):
        parts = run("parts")
    assert "resuming at version 5" in caplog.text
    assert record(parts.folder) == undisturbed


@pytest.mark.slow
def test_a_finished_run_that_is_asked_for_again_stays_as_it_is(here: Path) -> None:
    before = record(run("whole").folder)
    assert record(run("whole").folder) == before


def flip(pattern: str) -> Callable[[Path], None]:
    def flipping(place: Path) -> None:
        path = next(place.glob(pattern))
        content = bytearray(path.read_bytes())
        content[100] ^= 1
        path.write_bytes(content)

    return flipping


def without_a_state(place: Path) -> None:
    with ZipFile(place / "state.zip") as archive:
        entries = {name: archive.read(name) for name in archive.namelist() if name != "clients/1"}
    with ZipFile(place / "state.zip", "w") as archive:
        for name, content in entries.items():
            archive.writestr(name, content)


def of_a_later_release(place: Path) -> None:
    with ZipFile(place / "state.zip") as archive:
        about = json.loads(archive.read("about.json"))
    about["layout"]["Turns"].append("_further")
    with ZipFile(place / "state.zip", "w") as archive:
        archive.writestr("about.json", json.dumps(about))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "keys", "why"),
    [
        (shutil.rmtree, {}, "it has no checkpoint"),
        (flip("state.zip"), {}, "its checkpoint is damaged"),
        (without_a_state, {}, "its checkpoint is damaged"),
        (flip("ledger.sqlite"), {}, "its checkpoint is damaged"),
        (flip("weights/*"), {}, "its checkpoint is damaged"),
        (lambda place: os.truncate("parts/events.jsonl", 9), {}, "its checkpoint is damaged"),
        (of_a_later_release, {}, "another release of Fluffle wrote its checkpoint"),
        (None, {"every_updates": 4}, "evaluation.every_updates has changed"),
        (None, {"patience": 30}, "experiment.patience has changed"),
        (None, {"versions": 3}, "experiment.versions has changed"),
    ],
)
def test_it_says_why_it_begins_again(
    here: Path,
    change: Callable[[Path], None] | None,
    keys: dict[str, Any],
    why: str,
    undisturbed: list[Any],
    caplog: pytest.LogCaptureFixture,
) -> None:
    run("parts", versions=6)
    if change is not None:
        change(here / "parts" / CHECKPOINT / "1")
    with caplog.at_level("INFO", "fluffle"):
        parts = run("parts", **keys)
    assert f"from the beginning, because {why}" in caplog.text
    assert record(parts.folder) == (record(run("whole", **keys).folder) if keys else undisturbed)
    assert not (parts.folder / RECORDED).exists()


@pytest.mark.slow
def test_a_run_with_other_code_begins_again_and_keeps_the_old_run(here: Path) -> None:
    before = record(run("parts", versions=6).folder)
    code = here / "walk.py"
    code.write_text(code.read_text().replace("np.zeros((3", "np.ones((3"))
    assert record(run("parts", accept_changes=True).folder) == record(run("whole").folder)
    assert record(here / "parts" / "replaced-1") == before


MOMENTUM = """
class Momentum:
    sends = "delta"
    def init(self, weights):
        state = {"model/trainable/w": weights["trainable/w"]}
        PACE = 0 * weights["trainable/w"]
        return state
    def accept(self, state, update, staleness):
        PACE = (PACE + update.tensors["trainable/w"]) / 2
        return state
    def step(self, state):
        return state | {"model/trainable/w": state["model/trainable/w"] + PACE}
"""


@pytest.mark.slow
@pytest.mark.parametrize("pure", [False, True])
def test_a_strategy_with_state_in_its_attributes_begins_again(
    here: Path, pure: bool, caplog: pytest.LogCaptureFixture
) -> None:
    place = "state['server/pace']" if pure else "self.pace"
    (here / "momentum.py").write_text(MOMENTUM.replace("PACE", place))
    run("parts", strategy="momentum.py:Momentum", versions=6)
    with caplog.at_level("INFO", "fluffle"):
        parts = run("parts", strategy="momentum.py:Momentum")
    assert ("because Momentum.pace changes during the run" in caplog.text) != pure
    assert record(parts.folder) == record(run("whole", strategy="momentum.py:Momentum").folder)


@pytest.mark.slow
def test_noise_that_depends_on_the_number_of_versions_begins_again(
    here: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (here / "fading.py").write_text(
        "class Fading:\n    def column(self, versions, separation):\n"
        "        return [1.0, 1 / versions]\n"
    )
    privacy = {"clip_norm": 1.0, "noise_multiplier": 0.3, "mechanism": "fading.py:Fading"}
    start(experiment(privacy=privacy, experiment={"versions": 6}), here / "parts").run()
    with caplog.at_level("INFO", "fluffle"):
        start(experiment(privacy=privacy), here / "parts").run()
    assert "the noise of privacy.mechanism depends on experiment.versions" in caplog.text


@pytest.mark.slow
def test_a_ledger_that_a_loss_of_power_has_damaged_is_replaced(here: Path) -> None:
    assert start(experiment(), here / "whole").run() == "finished"
    assert start(experiment(), here / "parts", events=60).run() == "stopped"
    (here / "parts" / "ledger.sha256").unlink()
    (here / "parts" / "ledger.sqlite-wal").write_bytes(bytes(5000))
    assert start(experiment(), here / "parts").run() == "finished"
    assert record(here / "parts") == record(here / "whole")


@pytest.mark.slow
def test_a_checkpoint_that_cannot_be_written_does_not_end_the_run(
    here: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (here / "run").mkdir()
    (here / "run" / CHECKPOINT).write_text("not a folder")
    assert start(experiment(), here / "run").run() == "finished"
    assert "has not saved a checkpoint of version 11" in caplog.text


@pytest.mark.slow
def test_the_time_between_checkpoints_needs_a_unit(
    here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(EVERY, "5")
    with pytest.raises(fl.UserError, match=f"{EVERY}: '5' is not a duration"):
        run("whole")


@pytest.mark.slow
def test_a_start_that_is_refused_leaves_a_finished_run_finished(
    here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = record(run("parts", versions=5).folder)
    with pytest.raises(fl.UserError, match="cluster"):
        fl.run(TABLES, out="parts", clock="virtual", versions=9, cluster=8786)
    monkeypatch.setenv(EVERY, "3")
    with pytest.raises(fl.UserError, match="not a duration"):
        run("parts", versions=9)
    assert record(here / "parts") == before
    assert fl.load("parts").status == "finished"


@pytest.mark.slow
@pytest.mark.parametrize("lower", [{"versions": 8}, {"versions": 12, "max_minutes": 0.5}])
def test_a_lower_limit_keeps_the_versions_after_the_checkpoint(
    here: Path, lower: dict[str, Any]
) -> None:
    # Given a finished run whose last checkpoint is early, as that of a large model is
    start(experiment(), here / "parts", events=20).run()
    shutil.copytree(here / "parts" / CHECKPOINT, here / "early")
    start(experiment(), here / "parts").run()
    shutil.rmtree(here / "parts" / CHECKPOINT)
    (here / "early").rename(here / "parts" / CHECKPOINT)
    before = record(here / "parts")
    start(experiment(experiment=lower), here / "parts").run()
    assert record(here / "parts" / RECORDED / "1") == before


COUNTING = """
from collections import defaultdict

class Counting:
    SLOTS
    sends = "delta"
    def __init__(self):
        self.seen = SEEN
    def init(self, weights):
        return {"model/trainable/w": weights["trainable/w"]}
    def accept(self, state, update, staleness):
        self.seen[update.client] += 1
        state["model/trainable/w"] += update.tensors["trainable/w"] / self.seen[update.client]
        return state
    def step(self, state):
        return state
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("slots", "seen"),
    [("", "defaultdict(lambda: 0)"), ("__slots__ = ['seen']", "defaultdict(int)")],
)
def test_state_beside_a_lambda_or_in_slots_is_noticed(here: Path, slots: str, seen: str) -> None:
    (here / "counting.py").write_text(COUNTING.replace("SLOTS", slots).replace("SEEN", seen))
    run("parts", strategy="counting.py:Counting", versions=6)
    parts = run("parts", strategy="counting.py:Counting")
    assert record(parts.folder) == record(run("whole", strategy="counting.py:Counting").folder)


@pytest.mark.slow
def test_state_in_a_class_is_noticed(here: Path, caplog: pytest.LogCaptureFixture) -> None:
    text = COUNTING.replace("SLOTS", "seen = defaultdict(int)").replace("self.seen = SEEN", "pass")
    (here / "counting.py").write_text(text)
    run("parts", strategy="counting.py:Counting", versions=6)
    with caplog.at_level("INFO", "fluffle"):
        run("parts", strategy="counting.py:Counting")
    assert "because Counting.seen changes during the run" in caplog.text


@pytest.mark.slow
def test_a_selection_may_return_numpys_strings(here: Path) -> None:
    (here / "drawn.py").write_text(
        "from fluffle import Selection\n"
        "class Drawn(Selection):\n"
        "    def choose(self, moment, size):\n"
        "        return moment.generator().permutation(moment.candidates)[:size]\n"
    )
    cohorts = {"mode": "cohort", "concurrency": None, "sampling_rate": 0.3}
    given = experiment(participation=cohorts | {"selection": "drawn.py:Drawn"})
    assert start(given, here / "parts", events=20).run() == "stopped"
    assert start(given, here / "parts").earlier_s > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("share", "is_sealed"), [(0, False), (0.001, False), (0.9, False), (0, True), (0.5, True)]
)
def test_a_ledger_that_was_cut_off_is_replaced(
    here: Path, share: float, is_sealed: bool, undisturbed: list[Any]
) -> None:
    parts = run("parts", versions=6).folder
    if not is_sealed:
        (parts / "ledger.sha256").unlink()
    os.truncate(parts / "ledger.sqlite", int((parts / "ledger.sqlite").stat().st_size * share))
    assert record(run("parts").folder) == undisturbed


@pytest.mark.slow
def test_verify_notices_that_the_ledger_has_lost_its_versions(here: Path) -> None:
    early = shutil.copytree(run("parts", versions=2).folder, here / "early")
    shutil.copytree(run("parts").folder / "weights", early / "weights", dirs_exist_ok=True)
    with closing(LedgerReader(early)) as ledger:
        assert "has lost its newest records" in verify(ledger)[0]


@pytest.mark.slow
def test_comments_and_line_ends_make_no_other_code(
    here: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run("parts", versions=6)
    code = here / "walk.py"
    text = code.read_text().replace("(ArrayTask):", "(ArrayTask):  # mine\n\n    # and more")
    code.write_text(text, encoding="utf-8-sig", newline="\r\n")
    with caplog.at_level("INFO", "fluffle"):
        run("parts")
    assert "resuming at version 5" in caplog.text


REMEMBERING = """
import numpy as np
from fluffle import ArrayTask

class Mean(ArrayTask):
    def __init__(self, *arguments, **named):
        super().__init__(*arguments, **named)
        self.calls, self.kept, self.log, self.rng = 0, {}, [], np.random.default_rng(0)

    def weights(self):
        return {"w": np.zeros(2)}

    def client_indices(self, client):
        return np.arange(5)

    def train(self, weights, client, rng, state):
        BODY
        return {"w": weights["w"] + step}, 5, {}, None

    def evaluate(self, weights):
        return {"loss": float(weights["w"].sum())}
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "attribute"),
    [
        ("self.calls += 1; step = 1 / self.calls", "calls"),
        ("step = self.kept[client] = self.kept.get(client, 0) / 2 + np.ones(2)", "kept"),
        ("step = self.rng.random()", "rng"),
        ("step = self.kept.setdefault(client, np.full(2, int(client))); self.log.append(1)", None),
    ],
)
def test_state_in_a_task_is_noticed_but_a_cache_or_a_log_is_none(
    here: Path, caplog: pytest.LogCaptureFixture, body: str, attribute: str | None
) -> None:
    (here / "mean.py").write_text(REMEMBERING.replace("BODY", body))
    keys = {"task": "mean.py:Mean", "clients": 3, "clock": "virtual", "slots": 1, "progress": False}
    fl.run(out="parts", versions=4, **keys)
    with caplog.at_level("INFO", "fluffle"):
        parts = fl.run(out="parts", versions=8, **keys)
    assert parts.model["w"].tolist() == fl.run(out="whole", versions=8, **keys).model["w"].tolist()
    assert (f"because Mean.{attribute} changes" in caplog.text) == bool(attribute)
    assert ("starts again" in caplog.text) == bool(attribute)

"""The table by machine: what the leader records, the hours and the price, and all displays."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import fluffle as fl
from fluffle.aggregator import machine_log
from fluffle.aggregator.coordinator.effects import MakeVersion, UpdateRecord
from fluffle.aggregator.ledger.host_rentals import HOSTS, Rental, WorkerTally, record_rentals
from fluffle.aggregator.ledger.view import machine_facts
from fluffle.aggregator.ledger.writer import Ledger
from fluffle.aggregator.machine_log import MachineLog
from fluffle.monitor.live.run_snapshot import RunReading
from fluffle.report.costs import cost_at_version, total_hours
from fluffle.report.page import write_report
from fluffle.report.run_data import read_run
from fluffle.schemas import Experiment
from tests.runs import write_run
from tests.stored.commands import fluffle
from tests.toy import write_toy

MARKUP = "<img src=x onerror=alert(1)> [red]"
#: When the scripted runs begin, in seconds since 1970.
START = 1_700_000_000.0
MB = 1_000_000


class Scripted:
    """A real ledger and its log, at times that the test chooses."""

    def __init__(self, folder: Path, **tables: Any) -> None:
        self.folder = folder
        self.now_s = 0.0
        self._turn = 0
        self.ledger = Ledger(folder, durable=False)
        experiment = Experiment.model_validate({"task": {"clients": 5}, **tables})
        self.ledger.open_run(experiment, "run", 1, "real")
        self.restart()
        self.version(0)

    def restart(self) -> None:
        self.ledger.lead()
        self.log = MachineLog(self.ledger, lambda: self.now_s, lambda: START + self.now_s)

    def hear(self, at_s: float, *workers: str, slots: int = 1) -> None:
        self.now_s = at_s
        for worker in workers:
            self.log.heard(worker, slots, "H100")

    def version(self, at_s: float, *workers: str, **facts: Any) -> None:
        """Make a version with an update of 10 MB from each of these workers."""
        self.now_s = at_s
        self.log.flush()
        version = self.ledger.latest_version() + 1
        records = []
        for worker in workers:
            self._turn += 1
            records.append(
                UpdateRecord(
                    **{"update_id": f"run:{self._turn}", "client": "0", "turn": self._turn},
                    **{"base_version": version - 1, "staleness": 0, "examples": 1},
                    **{"worker": worker, "received_bytes": 10 * MB, **facts},
                )
            )
        made = MakeVersion(version, {}, "quorum" if version else "initial", records, self._turn)
        self.ledger.make_version(made, {one.update_id: 10 * MB for one in records}, at_s, keep=1)
        self.ledger.query("UPDATE versions SET made_at = ? + elapsed_s", START)

    def rows(self) -> dict[str, dict[str, Any]]:
        return {row["machine"]: row for row in machine_facts(self.ledger)["machines"]}

    def seconds(self) -> dict[str, int]:
        return {name: round(3600 * row["hours"]) for name, row in self.rows().items()}


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Scripted]:
    scripted = Scripted(tmp_path / "run", cost={"price_per_worker_hour": 3600.0})
    yield scripted
    scripted.ledger.close()


# ---- hours


def test_a_worker_is_held_until_it_leaves_or_vanishes_or_the_run_ends(run: Scripted) -> None:
    run.hear(10, "stays", "leaves", "vanishes")
    run.hear(200, "vanishes")
    run.hear(950, "stays")
    run.log.left("leaves")
    run.version(1000, "stays")
    assert run.seconds() == {"stays": 990, "leaves": 940, "vanishes": 190}


def test_a_lost_worker_has_one_fault_and_no_further_time_unless_it_was_never_away(
    run: Scripted,
) -> None:
    run.hear(0, "idle", "crashes", "mistaken", "returns")
    run.log.failed("crashes", "0", "killed")
    run.now_s = 30
    for worker in ("idle", "crashes", "mistaken", "returns"):
        run.log.lost(worker, START + 20)
    run.hear(50, "mistaken")
    run.version(60, "mistaken")
    assert run.seconds() == {"idle": 20, "crashes": 20, "mistaken": 60, "returns": 20}
    run.hear(500, "returns", "mistaken")
    run.version(510, "returns")
    assert run.seconds()["returns"] == 30
    faults = {name: row["failures"] for name, row in run.rows().items()}
    assert faults == {"idle": 1, "crashes": 1, "mistaken": 0, "returns": 1}
    assert "has vanished" in run.rows()["idle"]["error"]


def test_the_time_between_leaving_and_joining_is_not_held(run: Scripted) -> None:
    run.hear(0, "a")
    run.now_s = 100
    run.log.left("a")
    run.hear(150, "a")
    run.version(200, "a")
    assert run.seconds() == {"a": 150}


@pytest.mark.parametrize(
    ("name", "pause_s", "held_s"), [("a", 300, 400), ("a", 86_400, 100), ("worker-1", 300, 100)]
)
def test_a_restart_counts_only_for_a_worker_that_has_waited(
    run: Scripted, name: str, pause_s: int, held_s: int
) -> None:
    run.hear(0, name)
    run.version(50, name)
    run.restart()
    run.hear(50 + pause_s, name)
    run.version(100 + pause_s, name)
    assert run.seconds() == {name: held_s}


def test_a_silent_worker_of_an_earlier_release_is_held_while_it_trains(run: Scripted) -> None:
    run.hear(0, "old")
    run.version(500, "old", train_s=5.0)
    run.version(1000, "old", train_s=5.0)
    assert run.seconds() == {"old": 505}


def test_updates_tell_the_hours_under_a_leader_of_an_earlier_release(run: Scripted) -> None:
    run.version(100, "a", slot_s=80.0)
    run.restart()
    run.hear(200, "a")
    run.version(250, "a")
    assert run.seconds() == {"a": 130}


def test_hosts_are_held_for_each_whole_command_and_priced_for_each_gpu(run: Scripted) -> None:
    def command(pid: int, began_s: float, ended_s: float, gpus: int) -> None:
        times = {"began_at": START + began_s, "ended_at": START + ended_s}
        big = Rental(host="root@big:22", worker=f"worker-big-{pid}", gpus=gpus, **times)
        dead = Rental(host="dead", worker=f"worker-dead-{pid}", gpus=0, **times)
        record_rentals(run.folder, [big, dead])

    command(7, -2000, -1900, gpus=0)  # stopped during the installation
    command(8, -900, 10, gpus=2)
    command(8, -900, 60, gpus=2)
    run.hear(0, "worker-big-8-0", "worker-big-8-1")
    run.version(50, "worker-big-8-0", "worker-big-8-1")
    run.restart()
    command(9, 5000, 5140, gpus=2)
    run.version(5100, "worker-big-9-1")

    assert run.seconds() == dict.fromkeys(["dead", "root@big:22 GPU 0", "root@big:22 GPU 1"], 1200)
    assert [row["updates"] for row in run.rows().values()] == [0, 1, 2]
    data = read_run(run.folder, "run")
    assert cost_at_version(data, 1).cost == pytest.approx(3 * 1050)
    assert 3600 * total_hours(data) == pytest.approx(3 * 1200)


def test_a_host_s_failures_are_named_and_a_crash_counts_once(run: Scripted) -> None:
    same = {"gpus": 0, "began_at": START, "ended_at": START + 9}
    rentals = [
        Rental(host=name, worker=name, tallies=[WorkerTally(failures=1, error=error)], **same)
        for name, error in (("off", "refused"), ("small", "killed"))
    ]
    record_rentals(run.folder, rentals)
    run.log.failed("small-0", "3", "died on client 3")
    run.log.flush()
    found = {name: (row["failures"], row["error"]) for name, row in run.rows().items()}
    assert found == {"off": (1, "refused"), "small": (1, "died on client 3")}


def test_a_damaged_file_of_hosts_leaves_the_workers(run: Scripted) -> None:
    (run.folder / HOSTS).write_text('[{"host": 3}]')
    run.hear(0, "a")
    run.version(10, "a")
    assert run.seconds() == {"a": 10}


# ---- the log


def test_signs_of_life_are_written_in_batches_and_rows_are_limited(
    run: Scripted, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine_log, "MAX_ROWS", 3)
    run.restart()
    run.hear(0, *"abcde")
    assert len(run.ledger.worker_stays()) == 1
    for worker in "abcde":
        run.log.failed(worker, "0", "no memory")
    run.log.flush()
    run.hear(0.5, "a")
    run.log.flush()
    assert [stay.heard_at for stay in run.ledger.worker_stays()] == [START] * 3
    run.restart()
    run.hear(1, "f")
    run.log.failed("a", "1", "still none")
    run.log.flush()
    assert len(run.ledger.worker_stays()) == len(run.ledger.worker_faults()) == 3
    assert (run.rows()["a"]["own_failures"], run.rows()["a"]["error"]) == (2, "still none")


# ---- displays


def test_all_displays_have_the_same_table_and_name_the_bad_machine(run: Scripted) -> None:
    run.hear(0, "good", "bad", slots=2)
    run.log.failed("bad", "3", MARKUP)
    run.version(36, "good", "good", train_s=27.0, download_s=3.0, upload_s=6.0)
    warning = f"bad failed 1 ×: {MARKUP}"

    frame = fl.load(run.folder).machines
    assert list(frame.index) == ["bad", "good"]
    good = frame.loc["good"]
    assert [*good[:7]] == ["H100", 2, 0.01, 0.75, 0.25, 2, 0]
    cells = ["good", "H100", "36 s", "75 %", "25 %", "2", "0"]
    for command in ("show", "status"):
        text = " ".join(fluffle(command, run.folder)[1].split())
        assert " ".join(cells) in text
        assert warning in text
    live = (RunReading(run.folder, "run").look() or {})["machines"]
    assert (live["rows"][1], live["warnings"]) == (cells, [warning])
    page = write_report([run.folder], run.folder / "report").read_text()
    assert "".join(f"<td>{cell}</td>" for cell in cells[1:]) in page
    assert "×: &lt;img" in page
    assert "<img" not in page


def test_the_live_page_adds_new_updates_to_what_it_has_read(run: Scripted) -> None:
    reading = RunReading(run.folder, "run")
    for at_s in (10, 20, 30):
        run.version(at_s, "a", "b", train_s=4.0, slot_s=8.0, upload_s=1.0)
        followed = (reading.look() or {})["machines"]
    assert followed == (RunReading(run.folder, "run").look() or {})["machines"]
    assert followed["rows"][0] == ["a", "–", "28 s", "50 %", "12 %", "3", "0"]


def test_many_workers_give_the_worst_few_and_a_count(run: Scripted) -> None:
    names = [f"gpu-{number}" for number in range(200)]
    run.hear(0, *names)
    for name in names[:5]:
        run.log.failed(name, "0", "no memory")
    run.version(60, *names[:-1])
    text = fluffle("status", run.folder)[1]
    assert len(text.splitlines()) < 25
    assert all(words in text for words in ("gpu-199", "of 200 machines"))
    assert all(f"{name} failed 1 ×" in " ".join(text.split()) for name in names[:5])


def test_the_one_local_worker_has_no_table_but_its_own_failures_are_named(run: Scripted) -> None:
    run.hear(0, "worker-0")
    run.version(10, "worker-0")
    assert "worker-0" not in fluffle("show", run.folder)[1]
    run.log.failed("worker-0", "0", "no memory")
    run.log.flush()
    text = fluffle("show", run.folder)[1]
    assert "worker-0 failed 1 ×" in text
    assert "Held for" not in text


def test_a_real_run_records_its_worker_and_still_verifies(tmp_path: Path) -> None:
    run = fl.run(write_toy(tmp_path), versions=3, slots=2, out=tmp_path / "run", progress=False)
    ((name, row),) = run.machines.iterrows()
    assert (name, row["slots"]) == ("worker-0", 2)
    assert row["hours"] > 0
    assert row["updates"] >= run.summary["updates_counted"]
    assert run.verify()


def test_the_virtual_clock_has_no_machines(tmp_path: Path) -> None:
    folder = write_run(tmp_path / "run", clock="virtual")
    assert fl.load(folder).machines.empty
    assert json.loads(fluffle("status", folder, "--json")[1])["run"]["machines"] == []
    assert (RunReading(folder, "run").look() or {})["machines"] is None


# ---- links


@pytest.mark.parametrize(
    ("train_s", "transfer_s", "alone_s", "tables", "words"),
    [
        (2.0, 4.0, 2.0, {}, "centre's link seems to be the limit"),
        (2.0, 4.0, 4.0, {}, "3.2 ran at once, each at 20 Mbit/s"),
        (2.0, 4.0, 2.0, {"transfer": {"bits": 8}}, ""),
        (2.0, 4.0, 2.0, {"aggregation": {"strategy": "fedasync"}}, ""),
        (9.5, 4.0, 2.0, {}, ""),  # transfers run beside the training
        (2.0, 0.5, 0.5, {}, ""),  # workers wait for something else
    ],
)
def test_transfer_bits_is_named_only_if_transfers_hold_up_the_training(
    tmp_path: Path, train_s: float, transfer_s: float, alone_s: float, tables: Any, words: str
) -> None:
    run = Scripted(tmp_path / "run", **tables)
    for number in range(1, 21):
        took_s = alone_s if number == 1 else transfer_s
        times = {"train_s": train_s, "slot_s": 10.0, "download_s": took_s, "upload_s": took_s}
        run.version(10 * number, *"abcd", **times)
    advice = machine_facts(run.ledger)["slow_link"]
    run.ledger.close()
    assert words in advice
    assert ("transfer.bits" in advice) == bool(advice) == bool(words)
    assert ("seems to be" in advice) == ("seems to be" in words)

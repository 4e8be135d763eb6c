"""A site's state follows its counted updates, whatever happens to either side."""

import random
import shutil
from pathlib import Path
from typing import Any

import pytest

from fluffle.aggregator.ledger.view import open_ledger
from fluffle.base.errors import UserError
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.schemas import Plan
from fluffle.schemas.decoded_headers import ModelHeaders
from fluffle.schemas.messages import model_order
from fluffle.site.audit_log import AuditLog
from fluffle.site.gate.gate import Gate
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.service.service import SiteService
from fluffle.worker.engines.registry import make_tried_trainer
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.model_receiver import ReceivedModel
from fluffle.worker.tasks import registry
from fluffle.worker.training.interface import LocalTrainer
from tests.aggregator.scripted_sites import SiteFederation
from tests.integration.three_sites import FIRST, SITES, TASKS, TRAINING, check_mean_of_variates
from tests.site.in_process import in_process

FEEDBACK = [{"kind": "top_k", "share": 0.25}]


class World:
    """Real sites and a real aggregator in one thread. A test says who makes the next step."""

    def __init__(self, folder: Path, task: str, mode: str = "cohort", **tables: Any) -> None:
        self.folder = folder
        (folder / "tasks.py").write_text(TASKS)
        (folder / SITES[1]).mkdir()
        registry.set_local_task(f"{folder}/tasks.py:{task}", folder / SITES[1])
        is_keras = task == "Layers"
        first = {"trainable/0" if is_keras else "trainable/w": FIRST}
        tables["training"] = {**TRAINING, "batch_size": 5} if is_keras else {}
        self.run = SiteFederation(folder / "run", SITES, first, mode=mode, **tables)
        self.rng = random.Random(1)
        self.logs = {site: AuditLog(folder / f"{site}.jsonl") for site in SITES}
        self.sites: dict[str, SiteService] = {}
        self._trainer: LocalTrainer | None = None
        for site in SITES:
            self.restart(site)

    def _shared_trainer(self, plan: Plan) -> LocalTrainer:
        self._trainer = self._trainer or make_tried_trainer(plan)
        return self._trainer

    def restart(self, site: str, **policy: Any) -> None:
        """With a new secret, a repeated training has another result, as it may have on a GPU."""
        port = self.run.broker.worker(site, 0)
        self.sites[site] = SiteService(
            Gate(port, SitePolicy.model_validate(policy), self.logs[site]),
            site,
            states=ClientStates(self.folder / "states", memory_bytes=0),
            secret=self.rng.randbytes(32),
            launches=in_process(make_trainer=self._shared_trainer),
        )

    def step(self, *sites: str) -> None:
        for service in map(self.sites.__getitem__, sites):
            envelope = service._gate.newest_model()
            assert envelope is not None
            received = ReceivedModel(envelope.model(), ModelHeaders.of(envelope.headers))
            service._on_model_arrived(received, 0)

    def rounds(self, count: int) -> None:
        for _ in range(count):
            self.step(*SITES)
            self.run.settle()

    def lose_versions(self, count: int) -> None:
        """Back up, go on, lose the centre with its broker, and restore the backup."""
        run = self.run
        run.die()
        shutil.copytree(run.folder, self.folder / "backup")
        run.start()
        self.rounds(count)
        self.step(*SITES)
        before = model_order(run.port.latest_model().headers)
        run.die()
        run.folder = self.folder / "backup"
        run.broker = EmbeddedBroker(lambda: run.now)
        run.start()
        assert model_order(run.port.latest_model().headers) > before, (
            "running sites would ignore it"
        )
        for site, service in self.sites.items():
            service._gate._port = run.broker.worker(site, 0)

    def lines(self, site: str, what: str) -> list[dict[str, Any]]:
        return [entry for entry in self.logs[site].entries() if entry["what"] == what]


@pytest.mark.nightly
@pytest.mark.tensorflow
@pytest.mark.parametrize("mode", ["cohort", "concurrent"])
def test_scaffold_survives_crashes_and_rejections_in_any_order(tmp_path: Path, mode: str) -> None:
    aggregation = {"strategy": "scaffold", "quorum": 2, "max_staleness": 1}
    noise = [{"kind": "noise", "std": 0.3}]
    world = World(tmp_path, "Layers", mode, aggregation=aggregation, update=noise)
    run = world.run
    for _ in range(200):
        site = world.rng.choice(SITES)
        match world.rng.randrange(10):
            case 0 | 1:
                world.restart(site)
            case 2:
                run.die()
                run.start()
            case 3 | 4:
                run.wait(world.rng.choice([0, 0, 11]))
            case _:
                world.step(site)
    run.settle()
    run.wait(60)
    with open_ledger(run.folder) as ledger:
        assert min(ledger.latest_version(), int(ledger.meta["duplicates"])) > 3
        assert ledger.count("rejections")
        assert not ledger.count("failures")
    check_mean_of_variates(run.folder, tmp_path / "states")
    assert all(line["control_variate"] for line in world.lines(SITES[0], "sending"))


@pytest.mark.slow
@pytest.mark.tensorflow
def test_a_repeated_training_keeps_the_state_of_the_update_that_is_on_its_way(
    tmp_path: Path,
) -> None:
    # Given a site whose answers to two attempts wait in the queue
    world = World(tmp_path, "Layers", aggregation={"strategy": "scaffold"})
    run = world.run
    world.step("site-0")
    run.now += 11
    run.service.pump(0.0)
    world.step("site-0")
    # When both sides crash, and the first attempt comes again
    run.die()
    run.start()
    world.restart("site-0")
    world.rounds(1)
    # Then
    assert [line["message_id"][-1] for line in world.lines("site-0", "sending")] == ["0", "1", "0"]
    check_mean_of_variates(run.folder, tmp_path / "states")


@pytest.mark.slow
@pytest.mark.tensorflow
@pytest.mark.parametrize(("lost", "goes_on"), [(1, True), (4, False)])
def test_an_older_backup_gives_matching_variates_or_a_remedy(
    tmp_path: Path, lost: int, goes_on: bool, said: list[str]
) -> None:
    world = World(tmp_path, "Layers", aggregation={"strategy": "scaffold"})
    world.rounds(2)
    world.lose_versions(lost)
    world.rounds(4)
    assert world.run.coordinator.version == (6 if goes_on else 2)
    assert any("site-0 failed" in line and "fluffle rollback" in line for line in said) != goes_on
    if goes_on:
        check_mean_of_variates(world.run.folder, tmp_path / "states")


def test_both_sides_say_what_an_older_backup_has_lost(tmp_path: Path, said: list[str]) -> None:
    world = World(tmp_path, "Arrays", update=FEEDBACK)
    world.rounds(3)
    world.lose_versions(4)
    for _ in range(2):
        world.restart("site-1")
        world.rounds(3)
    assert world.run.coordinator.version == 9
    assert any("site-0 reports" in line and "4 versions are lost" in line for line in said)
    assert [len(world.lines(site, "lost")) for site in SITES] == [1, 1, 1]
    world.step("site-0")
    world.sites["site-0"]._membership.leave()
    assert "9 of 15 updates counted, 5 lost with their versions, 1 without a verdict" in said[-1]


# The gate makes a new message if it removes metrics, which only Layers has.
@pytest.mark.slow
@pytest.mark.parametrize("task", ["Arrays", pytest.param("Layers", marks=pytest.mark.tensorflow)])
def test_the_aggregator_hears_of_lost_versions_although_the_events_are_lost(
    tmp_path: Path, said: list[str], task: str
) -> None:
    world = World(tmp_path, task)
    world.restart("site-0", metrics={"may_leave": []})
    world.rounds(1)
    world.lose_versions(4)
    world.step(*SITES)
    world.run.now += 3600  # events expire, and updates do not
    world.run.settle()
    world.rounds(2)
    assert sum("site-0 reports" in line and "4 versions" in line for line in said) == 1


def test_a_slow_site_does_not_train_from_a_state_that_it_has_replaced(tmp_path: Path) -> None:
    world = World(tmp_path, "Arrays", "concurrent", aggregation={"quorum": 2}, update=FEEDBACK)
    for _ in range(10):  # each version is made while one update waits in the queue
        world.rounds(1)
    assert world.run.coordinator.version >= 10
    with open_ledger(world.run.folder) as ledger:
        assert not ledger.count("rejections")


def test_a_withheld_update_leaves_no_state(tmp_path: Path) -> None:
    world = World(tmp_path, "Arrays", update=FEEDBACK)
    world.restart("site-0", traffic={"bytes_a_day": 1})
    world.rounds(1)
    states = ClientStates(tmp_path / "states")
    assert [len(states.names("run", site)) for site in SITES] == [0, 1, 1]


def test_without_verdicts_a_site_does_not_say_that_nothing_counted(
    tmp_path: Path, said: list[str]
) -> None:
    world = World(tmp_path, "Arrays")
    world.step("site-0")
    world.sites["site-0"]._membership.leave()
    assert "1 updates sent (the aggregator has not said which count);" in said[-1]


def test_the_organiser_learns_only_the_kind_of_an_array_tasks_error(tmp_path: Path) -> None:
    world = World(tmp_path, "Arrays")
    failing = """
class Failing(Arrays):
    def train(self, weights, client, rng, state):
        raise MemoryError("patient 4711")
"""
    (tmp_path / "failing.py").write_text(TASKS + failing)
    registry.set_local_task(f"{tmp_path}/failing.py:Failing", tmp_path / SITES[1])
    world.restart("site-0")
    with pytest.raises(UserError, match="patient 4711"):
        world.step("site-0")
    world.run.settle()
    with open_ledger(world.run.folder) as ledger:
        ((reason,),) = ledger.query("SELECT reason FROM failures")
    assert reason == "MemoryError at the site; the site's log has the details"

"""Step 4 of the tutorial as it stands, and the tutorial's task as a study at a centre."""

from collections.abc import Iterator
from pathlib import Path

import pytest

import fluffle as fl
from tests.compose.tutorial import CENTRE, ReaderWithDocker, reader_with_docker
from tests.integration.processes import epoch, version

pytestmark = [pytest.mark.compose, pytest.mark.timeout(1800), pytest.mark.nightly]


@pytest.fixture
def reader(engine: None, tmp_path: Path) -> Iterator[ReaderWithDocker]:
    with reader_with_docker(tmp_path) as one:
        yield one


def test_step_4_a_run_loses_a_worker_and_its_aggregator_and_is_verified(reader):
    # Given a dead worker, a dead aggregator, and updates that wait in their queue
    reader.kills_a_worker_and_the_aggregator()
    # When the aggregator starts again
    reader.types(4, "start aggregator")
    # Then the run continues, and its record is in order
    reader.waits_for_versions(8)
    assert "checks passed" in reader.types(4, "fluffle verify")
    assert epoch(reader.folder / "runs/live") == 2


def test_two_sites_of_a_centre_approve_a_study_and_learn_all_digits(reader):
    # Given two sites that have a proposal, then nothing is trained
    study = reader.proposes_to_two_sites()
    run = reader.folder / "runs/digits"
    assert version(run) <= 0
    # When they read and approve it
    assert "class Digits(fl.Task):" in reader.approves(study)
    reader.stops_sites()
    reader.types(CENTRE, "rm .env")
    # Then the model knows more than the five digits of one site
    assert fl.load(run).accuracy > 0.7

"""A run goes on without a site that has too few patients."""

from pathlib import Path

import pytest

from fluffle.site import audit_log
from tests.cli import says
from tests.integration.processes import version, wait_until
from tests.integration.study_federation import Federation, refusals, status, wards  # noqa: F401

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow, pytest.mark.timeout(400)]


def start_sites(wards: Federation, **patients: int) -> None:  # noqa: F811
    """A version would wait for a silent site for longer than the test may take."""
    counted = 'int((self.data_dir / "patients").read_text()), {'
    Path("new.py").write_text(Path("new.py").read_text().replace("10, {", counted))
    text = Path("new.toml").read_text().replace('["lab-1"]', str([*patients]))
    Path("new.toml").write_text(text.replace("[aggregation]", "[aggregation]\ndeadline_s = 3600"))
    study = wards.propose("new")
    for name, count in patients.items():
        folder = wards.site(name)
        (folder / "data/patients").write_text(str(count))
        site = wards.start("site", "join", folder, "--stay")
        wait_until(lambda folder=folder: "waiting" in says("site", "studies", folder), site)
        says("site", "approve", folder, study, "--data", folder / "data")


@pytest.mark.nightly
def test_the_organiser_hears_why_and_does_not_wait(wards: Federation) -> None:  # noqa: F811
    start_sites(wards, large=200, small=1)
    lead = wards.lead("new", "out")
    assert lead.wait() == 0, lead.output
    assert version(Path("out")) == 2
    assert "too few patients" in lead.output
    assert "too few patients" in refusals("out")
    log = audit_log.read(Path("small/audit.jsonl"))
    assert [line["what"] for line in log if line.get("type") == "client-update"] == ["withheld"]


@pytest.mark.nightly
def test_a_run_of_only_such_sites_ends_with_the_remedy(wards: Federation) -> None:  # noqa: F811
    start_sites(wards, tiny=9)
    lead = wards.lead("new", "out")
    assert lead.wait() == 2
    assert "tiny (too few patients). Ask tiny to add patients, or lower min_count" in lead.output

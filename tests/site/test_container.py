"""Approving on the host of a site that runs in a container."""

from pathlib import Path

import numpy as np
import pytest

from fluffle.schemas.study.proposals import Study
from fluffle.site.setup.folder import SiteFolder
from fluffle.site.setup.service_files import WRITERS
from fluffle.site.studies.store import StudyStore
from tests.cli import says
from tests.site.proposals import approve, proposed, refusal, tasks  # noqa: F401


@pytest.fixture
def study(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Study:
    """At a site whose container has the folder ``data``."""
    request.getfixturevalue("tasks")
    monkeypatch.delenv("DATA", raising=False)
    settings = Path("site/site.toml")
    settings.write_text(f'{settings.read_text()}data = "/data"\n')
    WRITERS["compose"](SiteFolder.read(Path("site")))
    Path("site/.env").write_text("DATA=../data\n")
    Path("data/ward 1").mkdir()
    return proposed()


def stored() -> str:
    return StudyStore(Path("site")).decisions()[-1].data


@pytest.mark.parametrize(
    ("given", "place"),
    [
        ("data", "/data"),
        ("data/ward 1", "/data/ward 1"),
        ("/data/ward 1", "/data/ward 1"),
        ("site/policy.toml", "/site/policy.toml"),
    ],
)
def test_the_approval_has_the_containers_path(study: Study, given: str, place: str) -> None:
    approve(study, given)
    assert stored() == place


@pytest.mark.parametrize(
    "line", ["DATA={}", 'export DATA="{}" # ward', "DATA = '{}'\r", "DATA=x\nDATA={} # ward"]
)
def test_the_path_of_the_data_is_read_as_compose_reads_it(study: Study, line: str) -> None:
    Path("site/.env").write_text(line.format(Path("data/ward 1").absolute()) + "\nIMAGE=mine\n")
    approve(study, "data/ward 1")
    assert stored() == "/data"


def test_data_that_the_container_lacks_are_refused_until_it_has_them(study: Study) -> None:
    words = ("site", "approve", "site", study.sha256, "--data")
    assert "which does not have other" in refusal(*words, "other")
    assert "there is no data at /data/ward 2" in refusal(*words, "/data/ward 2")
    other = Path("other").absolute()
    volume = f"services: {{site: {{volumes: ['{other}:{other}:ro']}}}}"
    Path("site/compose.override.yaml").write_text(volume)
    approve(study, "other")
    assert stored() == str(other)


@pytest.mark.slow
def test_the_host_can_try_the_study_but_does_not_judge_the_containers_packages(
    study: Study,
) -> None:
    StudyStore(Path("site")).keep(study, packages=("ward-tools",))
    shown = says("site", "studies", "site", study.sha256)
    assert f"docker compose run --rm site site studies /site {study.sha256[:12]}" in shown
    assert "not installed" not in shown
    np.save("data/ward 1/rows.npy", np.ones((17, 3)))
    approve(study, "data/ward 1")
    assert "examples 17" in says("site", "check", "--offline", "site", "--study", study.sha256)

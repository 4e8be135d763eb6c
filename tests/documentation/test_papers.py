"""What lies beside the code says what the code says: the map, the version, what is locked."""

import re
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.docs import ROOT, reference

PYPROJECT: dict[str, Any] = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT = PYPROJECT["project"]
EXTRAS = PROJECT["optional-dependencies"]
#: What each file of requirements/ is locked from.
LOCKED = {
    "aggregator": [*PROJECT["dependencies"], *EXTRAS["watch"], *EXTRAS["secure"]],
    **{
        build: [
            *PROJECT["dependencies"],
            *(line for extra in (build, "data", "report", "secure") for line in EXTRAS[extra]),
        ]
        for build in ("cpu", "gpu", "torch")
    },
    "torch-base": [*PROJECT["dependencies"], *EXTRAS["data"], *EXTRAS["report"], *EXTRAS["secure"]],
    "dev": [
        *PROJECT["dependencies"],
        *(
            line
            for extra in ("data", "report", "privacy", "pandas", "docs", "dev")
            for line in EXTRAS[extra]
        ),
    ],
    "build": PYPROJECT["build-system"]["requires"],
}


def pins(name: str) -> list[tuple[str, str]]:
    """Names and versions in a file of requirements/; one may have several, by Python's version."""
    text = (ROOT / "requirements" / f"{name}.txt").read_text()
    return re.findall(r"^([\w.-]+)==([^ ]+)", text, re.M)


@pytest.mark.parametrize("name", reference.FILES)
def test_the_reference_in_the_repository_is_what_the_code_says(name: str) -> None:
    written = (reference.FOLDER / name).read_text(encoding="utf-8")
    assert written == reference.FILES[name](), "python scripts/reference.py"


@pytest.mark.parametrize("name", LOCKED)
def test_what_is_locked_is_what_pyproject_asks_for(name: str) -> None:
    # Given what is locked
    versions = pins(name)
    for line in LOCKED[name]:
        asked = Requirement(line)
        # Then everything that is asked for is there, and may be of that version
        found = [v for n, v in versions if n == canonicalize_name(asked.name)]
        assert found, f"make lock: {asked.name} is not in requirements/{name}.txt"
        assert all(map(asked.specifier.contains, found)), f"make lock: {asked}, not {found}"


@pytest.mark.parametrize("name", LOCKED)
def test_every_locked_version_has_hashes_and_no_file_names_an_index(name: str) -> None:
    text = (ROOT / "requirements" / f"{name}.txt").read_text()
    blocks = re.split(r"^(?=[\w.-]+==)", text, flags=re.M)[1:]
    assert len(blocks) == len(pins(name))
    assert all("--hash=sha256:" in block for block in blocks)
    assert not re.search(r"://|--index-url|--find-links", text)


def test_the_files_agree_on_versions() -> None:
    both = set(pins("cpu"))
    assert {p for p in pins("dev") if p[0] in dict(both)} <= both
    assert {p for p in pins("gpu") if p[0] in dict(both)} <= both
    assert {p for p in pins("torch") if p[0] in dict(both)} <= both


def test_the_lists_for_pytorch_differ_only_in_its_build_and_have_the_tested_version() -> None:
    assert set(pins("torch-base")) < set(pins("torch"))
    left_out = dict(set(pins("torch")) - set(pins("torch-base")))
    assert all(re.match("torch|triton|nvidia-|cuda-", name) for name in left_out)
    for file in ("requirements/extras.txt", "docs/sites.md"):
        assert f"torch=={left_out['torch']}" in (ROOT / file).read_text()


def test_the_citation_is_of_this_version_and_license() -> None:
    citation = yaml.safe_load((ROOT / "CITATION.cff").read_text())
    assert (citation["version"], citation["license"]) == (PROJECT["version"], PROJECT["license"])


@pytest.mark.parametrize("path", sorted((ROOT / ".github").rglob("*.yml")), ids=lambda p: p.name)
def test_what_a_workflow_makes_is_a_target(path: Path) -> None:
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.M))
    assert set(re.findall(r"make ([a-z-]+)", path.read_text())) <= targets


def test_links_of_the_papers_lead_somewhere() -> None:
    for paper in ("CONTRIBUTING.md", "SECURITY.md", "CODE_OF_CONDUCT.md"):
        for link in re.findall(r"\]\(([^)\s#]+)", (ROOT / paper).read_text()):
            assert re.match(r"\w+:", link) or (ROOT / link).exists(), f"{paper} links to {link}"

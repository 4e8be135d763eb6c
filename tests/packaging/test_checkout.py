"""What a checkout needs on other machines: in WSL, and on the machines of the workflow."""

import os
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.docs import ROOT


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="this folder is not a clone")
@pytest.mark.parametrize("name", ["scripts/find-python", "benchmarks/async/results.csv"])
def test_git_for_windows_changes_no_line_ends(name: str) -> None:
    read = ["git", "-c", "core.autocrlf=true", "cat-file"]
    stored, checked_out = (
        subprocess.check_output([*read, how, f"HEAD:{name}"], cwd=ROOT)
        for how in ("blob", "--filters")
    )
    assert checked_out == stored


def test_no_variable_hides_the_pinned_rabbitmq(tmp_path: Path) -> None:
    for name in ("pipx", "docker"):
        (tmp_path / name).write_text(f'#!/bin/sh\necho {name} "$1" "${{RABBITMQ_TAG-pinned}}"\n')
        (tmp_path / name).chmod(0o755)
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "RABBITMQ_TAG": ""}
    stage = ["bash", "-ec", "source .ci/stages; stage-publishing"]
    assert b"docker compose pinned" in subprocess.check_output(stage, cwd=ROOT, env=variables)


def test_the_workflow_lets_another_user_reach_the_checkout() -> None:
    steps = yaml.safe_load((ROOT / ".github/stages/action.yml").read_text())["runs"]["steps"]
    assert 'chmod o+x "$HOME"' in [step.get("run") for step in steps[:-1]]

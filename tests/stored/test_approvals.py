"""The sites of each release with studies still train what they have approved."""

from __future__ import annotations

import pytest

from tests.site.training_process.harness import need_sandbox
from tests.stored.commands import HERE, asked, fluffle, unpack

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("release", ["5e5d2ac1", "a3a11c07", "701c6068"])
def test_a_stored_approval_trains(release, tmp_path, monkeypatch):
    """These policies have no [code], so the approved studies now run in the sandbox."""
    need_sandbox()
    for archive in HERE.glob(f"{release}/*.tar.gz"):
        unpack(str(archive), tmp_path)
    monkeypatch.chdir(tmp_path)
    studies = asked("site", "studies", "sites/north")["studies"]
    approved = [one for one in studies if one["state"] == "approved"]
    without_torch = [one for one in approved if "import torch" not in str(one["files"])]
    assert without_torch
    for study in without_torch:
        which = ("--study", study["sha256"], "--federation", study["federation"])
        code, out, err = fluffle("site", "check", "sites/north", "--offline", *which)
        assert code == 0, err
        assert "would send" in out

"""Older versions at growing distances, and a new run that begins with one of them."""

from pathlib import Path
from typing import Any

import pytest

from fluffle.aggregator.ledger import rollback_versions
from fluffle.aggregator.ledger.rollback import (
    first_columns,
    first_weights,
    kept_versions,
    prepare_rollback,
)
from fluffle.aggregator.ledger.rollback_versions import log_spaced_versions
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.run_context import RunContext
from fluffle.aggregator.verify import verify
from fluffle.results.run_folders import check_folder
from fluffle.schemas import Experiment, UserError
from tests.aggregator.ledger.rollback_command import rollback
from tests.aggregator.scripted import Federation
from tests.aggregator.scripted_sites import SiteFederation


def kept(folder: Path) -> list[int]:
    with open_ledger(folder) as ledger:
        assert verify(ledger) == []
        return kept_versions(ledger)


def spoiled(folder: Path, **aggregation: Any) -> Path:
    """A run of 40 versions. Version 14 has the first update of "late"; the aggregator restarts."""
    each_alone = {"strategy": "fedbuff", "quorum": 1}
    run = SiteFederation(folder, ["early", "late"], aggregation=each_alone | aggregation)
    for version in range(40):
        run.train("late" if version in (13, 22) else "early")
        if version == 25:
            run.die()
            run.start()
    run.die()
    return folder


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return spoiled(tmp_path_factory.mktemp("runs") / "old")


def test_distances_grow_and_a_deleted_version_is_never_needed_again() -> None:
    assert log_spaced_versions(1000) == [0, 512, 768, 896, 960, 976, 992, 996, 998, 999, 1000]
    for newest in range(1, 3000):
        assert set(log_spaced_versions(newest)) <= {*log_spaced_versions(newest - 1), newest}
        assert len(log_spaced_versions(newest)) <= newest.bit_length() + 1


def test_a_run_with_sites_keeps_older_versions_and_the_one_before_a_site_joined(old: Path) -> None:
    assert kept(old) == [0, 13, 16, 32, 36, 38, 39, 40]


def test_a_rollback_keeps_the_scales_that_its_weights_expect(tmp_path: Path) -> None:
    columns = [
        {"name": "age", "range": [0, 120], "standardize": [54.0, 9.0]},
        {"name": "ill", "categories": ["no", "yes"], "role": "target"},
    ]
    run = SiteFederation(tmp_path / "old", ["north"], task={"columns": columns})
    run.die()
    new = tmp_path / "new"
    assert first_columns(new) == ()
    with open_ledger(tmp_path / "old") as ledger:
        prepare_rollback(ledger, 0, [], new)
    assert first_columns(new) == run.experiment.task.columns
    (new / "rollback/columns.json").write_text("[")
    with pytest.raises(UserError, match=r"columns\.json is damaged"):
        first_columns(new)


def test_a_run_without_sites_keeps_older_versions_only_on_request(tmp_path: Path) -> None:
    found = {}
    for asked in (None, True):
        aggregation = {"keep_updates": False, "keep_older": asked}
        run = Federation(tmp_path / str(asked), experiment={"versions": 9}, aggregation=aggregation)
        found[asked] = kept(run.finish())
    assert found == {None: [7, 8, 9], True: [0, 4, 6, 7, 8, 9]}


def test_a_replicated_run_keeps_only_older_versions_that_fit_into_the_log(
    old: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with open_ledger(old) as ledger:
        size = (ledger.store.folder / ledger.file_of(40)).stat().st_size
        monkeypatch.setattr(rollback_versions, "_REPLICATED_BYTES", 14 * size)
        files = rollback_versions.RollbackVersions(ledger, replicated=True).files(40)
        assert files == {ledger.file_of(13), ledger.file_of(0)}


def test_the_new_run_begins_with_the_version_before_the_sites_first_update(
    old: Path, tmp_path: Path, said: list[str]
) -> None:
    new = tmp_path / "new"
    printed = rollback(old, "--before-site", "late", "--out", new)
    assert "The first update of late is in version 14." in printed
    assert f"{new} begins with version 13" in printed
    check_folder(new)
    # The experiment may differ, and a restart continues the new run.
    run = SiteFederation(new, ["early", "late", "third"], aggregation={"quorum": 2}, initial=None)
    run.train("early")
    run.train("third")
    run.die()
    run.start()
    run.die()
    with open_ledger(old) as before, open_ledger(new) as after:
        assert after.hashes()[0] == before.hashes()[13]
        assert (before.latest_version(), after.latest_version()) == (40, 1)
        assert verify(after) == []
    assert len([line for line in said if "late takes part again" in line]) == 1
    assert "itself began with version 13" in rollback(
        new, "--before-site", "third", "--out", tmp_path / "again"
    )


def test_of_several_sites_the_earliest_counts(old: Path, tmp_path: Path) -> None:
    sites = ("--before-site", "late", "--before-site", "early")
    assert "begins with version 0" in rollback(old, *sites, "--out", tmp_path / "new")


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ((), "--before-site NAME or --version"),
        (("--version", 16, "--before-site", "late"), "--before-site NAME or --version"),
        (("--before", "yesterday"), "is no time"),
        (("--before", "300d"), "has no version from before"),
        (("--before-site", "lat"), "These sites have counted: early, late"),
        (("--version", 17), "Choose one of these versions: 0, 13, 16, 32"),
    ],
)
def test_what_cannot_be_done_is_refused_and_leaves_no_folder(
    old: Path, tmp_path: Path, words: tuple[object, ...], why: str
) -> None:
    with pytest.raises(UserError, match=why):
        rollback(old, *words, "--out", tmp_path / "new")
    assert not (tmp_path / "new").exists()


def test_a_run_is_not_overwritten(old: Path) -> None:
    with pytest.raises(UserError, match="is not empty"):
        rollback(old, "--version", 16, "--out", old)


def test_without_older_weights_the_error_says_which_are_there(tmp_path: Path) -> None:
    run = spoiled(tmp_path / "old", keep_older=False)
    with pytest.raises(UserError, match="has no older weights, only 38, 39, 40"):
        rollback(run, "--before-site", "late", "--out", tmp_path / "new")


def test_other_first_weights_and_an_unfinished_rollback_are_refused(
    old: Path, tmp_path: Path
) -> None:
    rollback(old, "--version", 16, "--out", tmp_path)
    with pytest.raises(UserError, match="Remove --initial"):
        first_weights(RunContext(Experiment(), tmp_path, initial={}))
    (tmp_path / "rollback" / "origin.json").unlink()
    with pytest.raises(UserError, match="Run fluffle rollback again"):
        first_weights(RunContext(Experiment(), tmp_path))

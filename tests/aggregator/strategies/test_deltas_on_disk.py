"""The default strategy keeps large deltas on disk, and decides at its start whether they fit."""

import json
import logging
import resource
import shutil
import sqlite3
import tracemalloc
from contextlib import closing
from pathlib import Path

import numpy as np
import psutil
import pytest

from fluffle.aggregator import mapped_tensors, service
from fluffle.aggregator.disk_space import Disk
from fluffle.aggregator.ledger.reader import LEDGER, LedgerReader
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.aggregator.strategies.methods.balanced import cache_space
from fluffle.aggregator.strategies.methods.balanced import strategy as balanced
from fluffle.aggregator.strategies.methods.balanced.cache_entries import last_deltas
from fluffle.aggregator.strategies.methods.balanced.cache_space import FEW_CLIENTS
from fluffle.aggregator.strategies.methods.balanced.strategy import (
    has_delta_cache,
    memory_note,
)
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.aggregator.verify.files import sums_are_there
from fluffle.aggregator.verify.replay import replay
from fluffle.base.sizes import GB, MB
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.tensors import spec
from tests.aggregator.scripted import MODEL
from tests.aggregator.scripted_sites import SiteFederation
from tests.simulation.stopping import TASK, Crash, experiment, record, start

ROOMY = Disk(Path("runs/first"), 1000 * GB, other_models=20)
#: Its values need no memory.
HUGE = {"trainable/0": np.broadcast_to(np.float32(0), 250 * MB // 4)}
linux = pytest.mark.skipif(not psutil.LINUX, reason="reads /proc")


def strategy_of(clients, disk=ROOMY, **keys):
    tables = {"task": {"clients": clients}, "participation": {"concurrency": clients}}
    return make_strategy(Experiment.model_validate({**tables, "aggregation": keys}), disk=disk)


def note_of(strategy):
    state = {"model/trainable/0": HUGE["trainable/0"]}
    if strategy.space.obstacle(HUGE) is None:
        state[balanced.CAPACITY] = np.zeros(2)
    return memory_note(strategy, state)


def sites_with(folder, sites, model=MODEL, **keys):
    names = [f"site-{number}" for number in range(sites)]
    run = SiteFederation(folder, names, model, aggregation={"keep_updates": True, **keys})
    run.shapes[False] = spec(model)
    return run


def wide(size):
    return {**MODEL, "trainable/0": np.zeros(size // 4, np.float32)}


def mapped_files(folder):
    """The resident bytes of each mapped file."""
    maps = psutil.Process().memory_maps()
    ours = [one for one in maps if one.path.startswith(str(folder)) and LEDGER not in one.path]
    return {one.path: one.rss for one in ours}


@pytest.fixture
def all_on_disk(monkeypatch):
    monkeypatch.setattr(mapped_tensors, "LARGE_BYTES", 1)


@pytest.fixture
def low_default(monkeypatch):
    """Every model is too large for the default limit."""
    monkeypatch.setattr(cache_space, "CACHE_MB", 0.001)


@pytest.mark.parametrize("clients", [2, 8, FEW_CLIENTS])
def test_a_few_dozen_clients_are_remembered_with_any_model(clients):
    strategy = strategy_of(clients)
    assert strategy.space.obstacle(HUGE) is None
    assert strategy.space.capacity(HUGE) == FEW_CLIENTS


@pytest.mark.parametrize(
    ("strategy", "cause"),
    [
        (strategy_of(FEW_CLIENTS + 1), "is 1000 for more than 48 clients"),
        (strategy_of(8, max_cache_mb=1000.0), "need 2 GB, but aggregation.max_cache_mb is 1000"),
        (strategy_of(8, Disk(Path(), 1000 * GB, is_replicated=True)), "1000 with --replicate"),
    ],
)
def test_the_limit_holds_for_others(strategy, cause):
    assert "Rounds wait" in note_of(strategy)
    assert cause in note_of(strategy)


def test_a_small_disk_is_named_with_the_amounts_and_the_key():
    disk = Disk(Path("runs/first"), 8 * GB, other_models=20)
    note = note_of(strategy_of(8, disk))
    for part in ("Rounds wait", "9 GB", "8 GB are free in runs/first", "max_cache_mb = 2001"):
        assert part in note
    # The key that the line names has the last word
    note = note_of(strategy_of(8, disk, max_cache_mb=2001.0))
    for part in ("may become full", "9 GB", "8 GB are free", "max_cache_mb"):
        assert part in note
    assert "room for the last updates of 5 clients" in note_of(strategy_of(2, disk))


def test_a_run_on_a_small_disk_goes_on_without_memory(tmp_path, low_default, monkeypatch, caplog):
    caplog.set_level(logging.INFO)
    usage = shutil.disk_usage(tmp_path)._replace(free=100_000)
    with monkeypatch.context() as small:
        small.setattr(shutil, "disk_usage", lambda _: usage)
        run = sites_with(tmp_path, 3, keep_updates=False)
    assert f"100 kB are free in {tmp_path}" in caplog.text
    run.die()
    run.start()
    for site in run.experiment.residents:
        run.train(site)
    assert run.coordinator.version == 1
    assert not has_delta_cache(run.coordinator.buffer.state)
    run.die()


def test_sites_that_join_are_remembered_beyond_the_default(tmp_path, low_default):
    sites_with(tmp_path, 2, quorum=2).die()
    run = sites_with(tmp_path, 6, quorum=2)
    for site in run.experiment.residents:
        run.train(site)
    assert sum(bool(one.tensors) for one in last_deltas(run.coordinator.buffer.state).values()) == 6
    run.die()
    with open_ledger(tmp_path) as ledger:
        assert (replay(ledger).versions, replay(ledger).problem) == (3, None)


def test_a_run_keeps_the_limit_with_which_it_began(tmp_path):
    def stored():
        with closing(sqlite3.connect(tmp_path / "run" / LEDGER)) as db:
            ((text,),) = db.execute("SELECT value FROM meta WHERE key = 'experiment'")
        return json.loads(text)["aggregation"]

    # 0.4.0 and 0.5.0 stored the default like this
    sites_with(tmp_path / "run", 3, max_cache_mb=1000.0).die()
    sites_with(tmp_path / "run", 3).die()
    assert stored()["max_cache_mb"] == 1000
    sites_with(tmp_path / "new", 3).die()
    with open_ledger(tmp_path / "new") as ledger:
        assert ledger.experiment.aggregation.max_cache_mb is None
    with pytest.raises(UserError, match=r"aggregation\.max_cache_mb differs"):
        sites_with(tmp_path / "new", 3, max_cache_mb=1000.0)


def eventful(folder):
    """Returns the hashes of a run with saved buffers, restarts, and two updates of one site."""
    run = sites_with(folder, 5, quorum=4)
    for number, site in enumerate([0, 1, 2, 3, 4, 4, 0, 1, 2, 3, 1, 0, 4, 2]):
        base = 0 if number == 4 else None
        run.train(f"site-{site}", 1 + number / 50, base, examples=10 + site)
        if number % 3:
            run.service.pause()
        if number % 4 == 0:
            run.die()
            run.start()
            run.settle()
    run.service.pause()
    run.die()
    with open_ledger(folder) as ledger:
        assert replay(ledger).problem is None
        assert not [*sums_are_there(ledger, run.experiment)]
        assert {path.name for path in folder.glob("weights/cache_*")} == {*ledger.cache_files()}
        return ledger.hashes(), len(ledger.open_entry_files())


def test_results_have_the_same_bytes_as_in_memory(tmp_path, monkeypatch):
    hashes, files = eventful(tmp_path / "memory")
    assert (len(hashes), files) == (4, 0)
    monkeypatch.setattr(mapped_tensors, "LARGE_BYTES", 1)
    assert eventful(tmp_path / "disk") == (hashes, 2)


def test_a_simulation_has_the_same_bytes_however_often_it_stops(tmp_path, monkeypatch):
    (tmp_path / "walk.py").write_text(TASK)
    given = experiment(aggregation={"strategy": None}, participation={"concurrency": None})
    assert start(given, tmp_path / "memory").run() == "finished"
    monkeypatch.setattr(mapped_tensors, "LARGE_BYTES", 1)
    monkeypatch.setattr(service, "_REMEMBERED_BYTES", 0)
    open_deltas = []
    while (virtual := start(given, tmp_path / "disk", events=30)).run() == "stopped":
        state = virtual.service.coordinator.buffer.state
        open_deltas += [a for key, a in state.items() if "new/" in key and "trainable" in key]
    assert open_deltas
    assert all(map(mapped_tensors.is_mapped, open_deltas))
    assert record(tmp_path / "disk") == record(tmp_path / "memory")


def test_a_simulation_writes_large_deltas_only_with_a_checkpoint(tmp_path, monkeypatch):
    (tmp_path / "walk.py").write_text(TASK)
    given = experiment(aggregation={"strategy": None}, participation={"concurrency": None})
    start(given, tmp_path / "whole").run()
    monkeypatch.setattr(mapped_tensors, "LARGE_BYTES", 1)
    run = tmp_path / "parts"
    with pytest.raises(Crash):
        start(given, run, events=90, crashes=True).run()
    assert {path.name.split("-")[0] for path in run.glob("weights/*")} == {"model"}
    while start(given, run, events=30).run() == "stopped":
        with closing(LedgerReader(run)) as ledger:
            assert {path.name for path in run.glob("weights/cache_*")} == {*ledger.cache_files()}
    assert [*run.glob("weights/cache_*")]
    assert record(run) == record(tmp_path / "whole")


@pytest.mark.nightly
@linux
def test_memory_has_a_few_models_however_many_sites_there_are(tmp_path):
    size, sites = 10 * MB, 16  # eight threads need 28 MB beside the models
    run = sites_with(tmp_path, sites, wide(size), quorum=sites - 1)

    def train():
        for site in run.experiment.residents[1:]:
            run.train(site)
            assert sum(mapped_files(tmp_path).values()) < size
            run.service.pause()  # or the broker, which is in this process, keeps the update

    def restart():
        run.train("site-0")
        run.service.pause()
        run.die()
        run.start()

    def verify():
        with open_ledger(tmp_path) as ledger:
            assert replay(ledger).problem is None

    tracemalloc.start()
    try:
        for work in (train, restart, verify):
            tracemalloc.reset_peak()
            before, _ = tracemalloc.get_traced_memory()
            work()
            assert tracemalloc.get_traced_memory()[1] - before < 8 * size
            assert sum(mapped_files(tmp_path).values()) < 2 * size
    finally:
        tracemalloc.stop()
        run.die()


@linux
def test_no_file_stays_open_and_no_deleted_file_takes_space(tmp_path, all_on_disk):
    run = sites_with(tmp_path, 6, keep_updates=False)
    descriptors = psutil.Process().num_fds()
    for site in 3 * run.experiment.residents:
        run.train(site)
    assert psutil.Process().num_fds() <= descriptors
    assert {*mapped_files(tmp_path)} == {str(path) for path in tmp_path.glob("weights/*_delta-*")}
    run.die()


@linux
@pytest.mark.parametrize("is_saved", [False, True])
def test_an_update_is_written_once(tmp_path, is_saved):
    size, sites = 5 * MB, 4
    run = sites_with(tmp_path, sites, wide(size), keep_updates=False)
    before = psutil.Process().io_counters().write_chars
    for site in run.experiment.residents:
        run.train(site)
        if is_saved:
            run.service.pause()
    written = psutil.Process().io_counters().write_chars - before
    assert run.coordinator.version == 1
    version = next(tmp_path.glob("weights/model-v000001-*")).stat().st_size
    assert written < version + (sites + 0.5) * size
    run.die()


@pytest.mark.parametrize("mishap", ["deleted", "left behind"])
def test_the_name_of_a_spilled_update_does_not_matter(tmp_path, all_on_disk, mishap):
    run = sites_with(tmp_path, 2)
    run.train("site-0")
    run.coordinator.buffer.sum_up()
    (spilled,) = tmp_path.glob(f"weights/*{mapped_tensors.SPILLED}")
    if mishap == "deleted":  # the ledger then writes a copy, as without hard links
        spilled.unlink()
    else:
        left = shutil.copy(spilled, spilled.with_name(f"crash{mapped_tensors.SPILLED}"))
        run.service.pause()
        run.die()
        run.start()
        assert not left.exists()
    run.train("site-1")
    run.die()
    with open_ledger(tmp_path) as ledger:
        assert ledger.latest_version() == 1
        assert not [*sums_are_there(ledger, run.experiment)]


def test_a_delta_keeps_its_place_whichever_file_has_it(tmp_path, monkeypatch):
    """The limit changes at each restart, so one entry is in one file, and then in two."""

    def hashes(folder, limits):
        for number, limit in enumerate(limits):
            monkeypatch.setattr(mapped_tensors, "LARGE_BYTES", limit)
            run = sites_with(folder, 3, quorum=2)
            # A delta that is too long leaves the earlier one in its entry, beside new facts.
            run.train(f"site-{number % 3}", 10 if number in (3, 4) else 1)
            run.train(f"site-{(number + 1) % 3}")
            run.die()
        with open_ledger(folder) as ledger:
            assert replay(ledger).problem is None
            return ledger.hashes()

    assert hashes(tmp_path / "both", [GB, 1, GB, 1, GB, 1]) == hashes(tmp_path / "one", [GB] * 6)


def test_tensors_outlive_their_file(tmp_path, all_on_disk):
    tensors = mapped_tensors.spill_to_disk({"trainable/0": np.arange(MB)}, tmp_path)
    mapped_tensors.release_pages(tensors.values())
    assert not [*tmp_path.iterdir()]
    assert mapped_tensors.is_mapped(tensors["trainable/0"][5:9])
    assert np.array_equal(tensors["trainable/0"], np.arange(MB))


def test_a_full_disk_stops_the_run_and_loses_nothing(tmp_path, caplog):
    run = sites_with(tmp_path, 3, wide(5 * MB), keep_updates=False)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (4 * MB, limits[1]))
    try:
        run.train("site-0")
        run.train("site-1")
        with pytest.raises(UserError, match="free some disk space"):
            run.train("site-2")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert "5 MB stays in memory" in caplog.text
    run.die()
    run.start()
    run.settle()
    assert run.coordinator.version == 1
    run.die()

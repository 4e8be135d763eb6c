"""When a model travels whole, and when in parts with a hash."""

import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest

from fluffle.base.sizes import MIB
from fluffle.broker.parts import is_large
from fluffle.schemas import tensors_sha256
from fluffle.schemas.study.proposals import WITHDRAWN
from tests.aggregator.scripted import Federation
from tests.aggregator.scripted_sites import SiteFederation


def test_the_key_for_whole_models_warns_and_has_no_effect(tmp_path, said):
    federation = Federation(tmp_path, transfer={"whole_models": True})
    federation.answer(1)
    model = federation.worker.newest_model()
    assert not is_large(replace(model, content=bytes(MIB)))
    assert is_large(replace(model, content=bytes(MIB + 1)))
    assert any(line.startswith("transfer.whole_models has no effect") for line in said)


@pytest.mark.parametrize(("strategy", "sends_more"), [("fedbuff", False), ("scaffold", True)])
def test_the_ledgers_hash_is_reused_only_for_the_same_tensors(tmp_path, strategy, sends_more):
    federation = Federation(tmp_path, aggregation={"strategy": strategy, "quorum": 1})
    federation.answer(1)
    for version in (1, 2, 3):
        federation.answer(1)
        sent = federation.worker.newest_model()
        assert sent.model().version == version
        assert sent.weights_sha256 == ("" if sends_more else tensors_sha256(sent.model().tensors))


def test_no_mailbox_gets_weights_while_a_site_is_withdrawn(tmp_path):
    run = SiteFederation(tmp_path, "ab", aggregation={"quorum": 1, "strategy": "fedbuff"})

    def is_in_parts_after(site):
        run.train(site)
        return is_large(run.worker.newest_model())

    assert not is_in_parts_after("b")
    run.tell("b", "unable", f"{WITHDRAWN}the study")
    assert is_in_parts_after("a")
    run.die()
    run.start()
    assert is_in_parts_after("a")
    assert not is_in_parts_after("b")


@pytest.mark.parametrize("tables", [{}, {"transfer": {"whole_models": True}}])
def test_a_run_that_has_stored_the_key_continues_with_or_without_it(tmp_path, tables):
    Federation(tmp_path).die()
    with closing(sqlite3.connect(tmp_path / "ledger.sqlite")) as db, db:
        db.execute(
            "UPDATE meta SET value = json_set(value, '$.transfer', json(?)) WHERE key = ?",
            ('{"whole_models": true}', "experiment"),
        )
    (tmp_path / "ledger.sha256").unlink()
    federation = Federation(tmp_path, **tables)
    federation.answer(1)
    assert federation.worker.newest_model().model().run.epoch == 2

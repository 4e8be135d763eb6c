"""Workers of the preview of 0.1.0 cannot read a model in parts."""

from dataclasses import replace

import pytest

from fluffle.base.sizes import MIB
from fluffle.broker.parts import is_large
from fluffle.schemas.stored import sends_whole_models
from tests.aggregator.scripted import Federation


@pytest.mark.parametrize(("chosen", "whole_bytes"), [(None, MIB), (True, 16 * MIB)])
def test_the_key_keeps_larger_models_whole(tmp_path, chosen, whole_bytes):
    federation = Federation(tmp_path, transfer={"whole_models": chosen})
    federation.answer(1)
    model = federation.worker.newest_model()
    assert not is_large(replace(model, content=bytes(whole_bytes)))
    assert is_large(replace(model, content=bytes(whole_bytes + 1)))


def test_an_early_run_keeps_them_whole_unless_the_key_says_otherwise():
    assert sends_whole_models(None, record={})
    assert not sends_whole_models(False, record={})

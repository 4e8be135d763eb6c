"""A sample of the benchmark of the default settings."""

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.network]


@pytest.mark.nightly
@pytest.mark.parametrize(
    "seed", [2, *(pytest.param(s, marks=pytest.mark.nightly) for s in (3, 7, 8, 33))]
)
def test_the_default_keeps_up_with_rounds_in_a_random_federation(script, seed):
    trial = script("trials").Trial.of(seed)
    assert trial.is_fair
    # Another processor's rounding moves both curves by up to a point.
    assert trial.mean > -2, str(trial)
    assert trial.lowest > -5, str(trial)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("seed", "kind"), [(2031, "hang"), (2026, "hang"), (2027, "leave"), (2044, "few at work")]
)
def test_a_client_that_hangs_or_leaves_holds_nobody_up(script, seed, kind):
    troubles = script("troubles")
    trial = troubles.Trial.of(troubles.Trouble.draw(seed))
    assert trial.trouble.kind == kind
    assert not trial.rejected
    assert trial.wait < 4, str(trial)
    assert trial.mean > -3, str(trial)


@pytest.mark.parametrize("seed", [3000, 3021], ids=["pooled clients", "sites"])
def test_the_default_keeps_up_with_rounds_if_clients_compress_and_leave(script, seed):
    trouble = script("compressed").draw(seed)
    run = script("troubles").TroubledRun(trouble)
    assert (run.curve() - trouble.in_rounds())[-20:].mean() > -3.5, str(trouble)
    assert not run.rejected


@pytest.mark.nightly
@pytest.mark.tensorflow
@pytest.mark.parametrize(("row", "of_rounds"), [*enumerate([84.6, 90.5, 79.7])])
def test_the_default_does_not_swing_with_many_clients(script, tmp_path, row, of_rounds):
    """of_rounds: from ``equal_work.py plain``."""
    equal_work = script("equal_work")
    assert equal_work.plain_accuracy(tmp_path, *equal_work.PLAIN[row]) > of_rounds - 1

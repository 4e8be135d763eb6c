"""A site's service with DP-SGD."""

import numpy as np
import pytest

from fluffle.schemas import ClientUpdate
from tests.cli import says
from tests.site.policies import write_policy
from tests.site.proposals import refusal
from tests.site.scripted_leader import Scripted, experiment, site  # noqa: F401
from tests.worker.private_tasks import new_journal  # noqa: F401

pytestmark = [pytest.mark.tensorflow, pytest.mark.slow]

PRIVATE = experiment(dp_sgd={"epsilon": 1.0, "clip_norm": 1.0, "sampling_rate": 1.0})


def first_update(**more):
    scripted = Scripted()
    scripted.start(**more)
    scripted.publish(0, experiment=PRIVATE)
    answer = scripted.take()
    assert scripted.nothing()
    assert isinstance(answer, ClientUpdate), answer
    return answer.tensors["trainable/0"]


def test_a_repeated_turn_gets_new_noise(site):  # noqa: F811
    assert (first_update(secret=bytes(32)) != first_update(secret=bytes(32))).all()


@pytest.mark.parametrize("part", ["train", "test"])
def test_one_patient_with_impossible_values_does_not_keep_the_update_away(site, part):  # noqa: F811
    arrays = dict(np.load(site / "data.npz"))
    arrays[part][0], arrays[f"{part}_y"][1] = np.nan, 99
    np.savez(site / "data.npz", **arrays)
    assert np.isfinite(first_update()).all()


def check_words(folder, epsilon):
    (folder / "site.toml").write_text(
        'name = "lab-3"\nbroker = "amqp://localhost"\n'
        f'task = "{folder}/site_task.py:Site"\ndata = "{folder}/data.npz"\n'
    )
    write_policy(folder, f'[dp_sgd]\nepsilon = {epsilon}\nunit = "row"\n')
    return "site", "check", str(folder), "--offline"


def test_the_noisy_count_decides_whether_there_are_too_few_patients(site):  # noqa: F811
    arrays = dict(np.load(site / "data.npz"))
    np.savez(site / "data.npz", **arrays | {key: arrays[key][:3] for key in ("train", "train_y")})
    # The count is never below its own noise, which is about 20 here.
    assert "would send" in says(*check_words(site, 1.0))
    assert "10 or more patients" in refusal(*check_words(site, 500.0))


@pytest.mark.nightly
def test_a_check_fails_if_all_tried_patients_fail(site):  # noqa: F811
    arrays = dict(np.load(site / "data.npz"))
    arrays["train"][:] = np.nan
    np.savez(site / "data.npz", **arrays)
    assert "each tried example fails" in refusal(*check_words(site, 5.0))
    assert np.isfinite(first_update()).all()  # in a run, the organiser would see a failure

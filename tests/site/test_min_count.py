"""Nothing that comes from fewer patients than the policy's minimum leaves a site."""

import random
from collections import Counter

import numpy as np
import pytest

import fluffle as fl
from fluffle.broker import Envelope
from fluffle.schemas import ClientUpdate, Event
from fluffle.schemas.privacy_accounting import Gaussian, dp_sgd_noise
from fluffle.schemas.secure_masks import public_key
from fluffle.schemas.study.proposals import TOO_FEW
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.schemas.wire.refusal_codes import RefusalCode
from fluffle.site.measurements.data_statistics import StatisticsWithheld, statistics_of
from fluffle.site.policy.rules import SharedStatistics
from fluffle.site.training_process.protocol import CountPatients
from fluffle.site.training_process.raw_columns import raw_columns_of
from fluffle.worker.training.interface import Job
from tests.site.gate_harness import HELPER, RUN, Site, plan
from tests.site.in_process import asking
from tests.site.policies import write_policy
from tests.site.private_federation import WEIGHTS, Federation, plan_with, private
from tests.site.proposals import refusal
from tests.site.training_process.harness import lab  # noqa: F401

VISITS = """
import numpy as np
import fluffle as fl


class Ward(fl.ArrayTask):
    def weights(self):
        return {"w": np.zeros(2, np.float32)}

    def read(self, name):
        return fl.read_csv(self.data_dir / name, target="y", group="patient")

    def dataset(self):
        return self.read("train.csv")

    def test(self):
        return self.read("test.csv")

    def train(self, weights, client, rng, state):
        return {"w": weights["w"] + 3}, len(self.dataset().y), {"loss": 1.0}, None

    def evaluate(self, weights):
        return {"loss": 1.0}
"""


def write_visits(file, patients, first=0):
    """Forty rows, however many patients they belong to."""
    rows = (f"p{first + row % patients},{row},{row % 2}\n" for row in range(40))
    file.write_text("patient,x,y\n" + "".join(rows))


def update_of(examples, model=None):
    update = ClientUpdate(
        **{"run": model.run if model else RUN, "update_id": "u", "client": "lab", "worker": "lab"},
        **{"turn": 1, "base_version": 0, "sends": "delta", "tensors": WEIGHTS},
        **{"examples": examples, "privacy_unit": "group" if model else None},
    )
    return Envelope.of(update)


@pytest.mark.parametrize("seed", range(30))
def test_an_update_leaves_exactly_if_it_has_enough_patients(tmp_path, seed):
    rng = random.Random(seed)
    least = rng.choice([None, 1, 3, 25])
    policy = {"statistics": {"min_count": least}} if least else {}
    least = least or 10
    examples, patients = (max(1, least + rng.randint(-2, 3)) for _ in range(2))
    masked = {"helper_key": public_key(HELPER)}
    site = Site(tmp_path, policy)
    site.model(by=plan(secure=rng.choice([None, masked])))
    site.gate.end_training(patients)
    site.gate.submit(update_of(examples))
    assert site.arrived() == (min(examples, patients) >= least)


def test_a_site_counts_patients_and_not_their_rows(lab):  # noqa: F811
    write_visits(lab.data / "train.csv", 9)
    write_visits(lab.data / "test.csv", 9, first=100)
    lab.approve(VISITS, "[evaluation]\n")
    words = ("site", "check", lab.folder, "--offline", "--study", lab.study)
    assert "10 or more patients, and this one counts 9" in refusal(*words)
    write_visits(lab.data / "train.csv", 10)
    assert "\nand on 40 held-out" not in lab.check()
    write_visits(lab.data / "test.csv", 10, first=100)
    assert "\nand on 40 held-out" in lab.check()


def test_a_site_says_once_that_it_withholds_and_trains_when_its_policy_allows_it(lab):  # noqa: F811
    write_visits(lab.data / "train.csv", 3)
    write_visits(lab.data / "test.csv", 3, first=100)
    lab.approve(VISITS)
    lab.start()
    assert lab.answer(0).reason == TOO_FEW
    write_policy(lab.folder, "[statistics]\nmin_count = 3\n")
    assert lab.trains()
    assert len([*lab.gate.recorded("withheld")]) == 1


@pytest.mark.parametrize(
    ("statistics", "evaluation", "least"),
    [(None, {}, 10), (50, {}, 50), (5, {}, 10), (50, {"min_examples": 20}, 20)],
)
def test_the_minimum_also_protects_held_out_patients(tmp_path, statistics, evaluation, least):
    tables = {"statistics": {"min_count": statistics}} if statistics else {}
    policy = Site(tmp_path, {"evaluation": evaluation, **tables}).policy
    assert policy.objection_to_evaluation(least - 1)
    assert not policy.objection_to_evaluation(least)


def task_of(examples):
    methods = {"dataset": lambda _: examples, "test": lambda _: examples, "model": lambda _: None}
    return type("Given", (fl.Task,), methods)(0, PartitionTable(), 0)


@pytest.mark.parametrize(
    ("steps", "ordered", "seen"), [(None, None, None), (2, None, 8), (2, 1, 4)]
)
def test_a_few_small_steps_see_only_a_few_patients(steps, ordered, seen):
    task = task_of(fl.Examples(np.zeros((200, 2)), np.zeros(200)))
    ask = asking(plan_with(training={"steps": steps, "batch_size": 4}), task)
    assert ask(CountPatients(job=Job("lab", 1, steps=ordered))).patients == seen


def test_statistics_count_patients_and_not_their_rows(tmp_path):
    def told(others):
        rows = [f"p{n % others},common,{n},,0" for n in range(60)]
        rows += [f"one,rare,{n},{n},1" for n in range(30)]
        (tmp_path / "t.csv").write_text("\n".join(["patient,word,age,dose,y", *rows]))
        encoding = {"categories": {"word": ["common", "rare"]}, "fill": {"dose": 0}}
        examples = fl.read_csv(tmp_path / "t.csv", target="y", group="patient", **encoding)
        task = task_of(examples)
        task.loss = "sparse_categorical_crossentropy"
        allowed = SharedStatistics(category_names=("*",), noise=0.0)
        return statistics_of(raw_columns_of(task), "request", allowed, b"secret")

    with pytest.raises(StatisticsWithheld):
        told(others=8)
    found = told(others=20)
    columns = {column.name: column for column in found.columns}
    assert columns["word"].encoded.categories == {"common": 60}
    assert columns["age"].mean is not None
    assert columns["dose"].mean is None
    assert {name for name, count in found.classes.items() if count} == {"0"}


@pytest.mark.parametrize("policy", [{}, {"dp_sgd": {"epsilon": 9.0}}])
def test_a_noisy_count_that_is_too_small_is_charged_and_never_drawn_again(tmp_path, policy):
    site = Federation(tmp_path, policy)
    model = site.publish("run", private(8.0))
    for _ in range(2):
        site.gate.submit(update_of(4, model))
    reason = Event(run=model.run, kind="unable", worker="lab", reason=TOO_FEW)
    site.gate.emit(Envelope.of(reason, RefusalCode.WITHHELD.headers()))
    assert site.taken() == [reason]
    count = Gaussian(dp_sgd_noise(model.plan.dp_sgd, model.plan.training).count_noise)
    for has_new_log in (False, True):
        site.log.close()
        for file in [*tmp_path.glob("audit.jsonl*")] if has_new_log else ():
            file.unlink()
        site.start()
        assert site.gate.noisy_count(model.plan) == 4
        assert site.gate.objection_to_count(model)
        assert site.report().account.releases() == Counter({count: 1})

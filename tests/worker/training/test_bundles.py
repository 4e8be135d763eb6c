"""Who shares a step, and that each slot of a worker gets its own result."""

import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

from hypothesis import given
from hypothesis import strategies as st

from fluffle.worker.training.bundles import BundlingTrainer, bundled
from fluffle.worker.training.interface import Job, LocalTrainer, TrainingResult


@given(st.lists(st.tuples(st.integers(0, 2), st.integers(1, 9))), st.integers(1, 5))
def test_bundles_are_as_few_as_possible_and_have_similar_members(sizes, lanes):
    members = [SimpleNamespace(place=i, shape=s, length=n) for i, (s, n) in enumerate(sizes)]
    bundles = bundled(members, lanes)
    assert sorted(one.place for bundle in bundles for one in bundle) == [*range(len(sizes))]
    for shape in range(3):
        alike = [bundle for bundle in bundles if bundle[0].shape == shape]
        assert all(one.shape == shape for bundle in alike for one in bundle)
        assert all(len(bundle) == lanes for bundle in alike[:-1])
        assert all(len(bundle) <= lanes for bundle in alike)
        lengths = [one.length for bundle in alike for one in bundle]
        assert lengths == sorted(lengths, reverse=True)


class Counting(LocalTrainer):
    """A user of the interface. Its first step waits, so that the other slots gather meanwhile."""

    lanes = 3

    def __init__(self):
        self.steps = []
        self.all_have_come = threading.Semaphore(0)

    def shape(self, job):
        self.all_have_come.release()
        return job.turn % 2

    def train_many(self, work, stop=None):
        for _ in range(0 if self.steps else 24):
            assert self.all_have_come.acquire(timeout=30)
        self.steps.append([job.turn for _, job in work])
        return super().train_many(work, stop)

    def train(self, base, job, stop=None):
        if job.turn == 7:
            raise ValueError("no examples")
        return TrainingResult(base, job.turn, {})


def test_slots_with_any_base_share_steps_and_one_fails_alone():
    inner = Counting()
    trainer = BundlingTrainer(inner, at_once=1)
    with ThreadPoolExecutor(24) as slots:
        turns = [slots.submit(trainer.train, {"version": i}, Job("0", i)) for i in range(24)]
    assert str(turns.pop(7).exception()) == "no examples"
    assert [(one.result().tensors["version"], one.result().examples) for one in turns] == [
        (i, i) for i in range(24) if i != 7
    ]
    assert max(map(len, inner.steps)) == 3
    assert all(len({turn % 2 for turn in step}) == 1 for step in inner.steps)

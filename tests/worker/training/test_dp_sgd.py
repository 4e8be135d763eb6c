"""DP-SGD bounds each patient's effect, and has the stated noise and samples, on each engine."""

from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError

import fluffle as fl
from fluffle.schemas import Plan, UserError
from fluffle.schemas.consistency.dp_sgd import check_dp_sgd_plan
from fluffle.schemas.privacy_accounting import DpSgdNoise, dp_sgd_noise
from fluffle.schemas.tensors import tensors_sha256
from fluffle.worker.data.partitions import partition
from fluffle.worker.data.reading_context import reading_context
from fluffle.worker.engines.dry_run import check
from fluffle.worker.engines.registry import make_trainer, make_tried_trainer
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.training.dp_sgd.noise import noise_of_steps
from fluffle.worker.training.dp_sgd.patients import Patients, privacy_unit
from fluffle.worker.training.interface import Job
from fluffle.worker.training.local_baseline import plan_alone
from tests.worker.private_tasks import CLIP, experiment_of, flat, summed, trainer_of
from tests.worker.private_tasks import new_journal as new_journal

X = np.random.default_rng(0).normal(size=(40, 3)).astype(np.float32)
Y = (X[:, 0] > 0).astype(np.int64)
GROUPS = np.arange(40) // 2


@pytest.fixture(
    params=[
        pytest.param("tensorflow", marks=pytest.mark.tensorflow),
        pytest.param("torch", marks=pytest.mark.extras),
    ]
)
def engine(request: pytest.FixtureRequest) -> str:
    pytest.importorskip(request.param)
    return str(request.param)


def task_of(engine: str, data: Any, outputs: int = 2, dropout: float = 0, **more: Any) -> type:
    """A linear model without a bias. With one output, a row's gradient is the row itself."""
    inputs = data.x.shape[1]

    def model(_: Any) -> Any:
        if engine == "torch":
            from torch import nn

            return nn.Sequential(nn.Dropout(dropout), nn.Linear(inputs, outputs, bias=False))
        import keras

        last = keras.layers.Dense(outputs, "softmax" if outputs > 1 else None, use_bias=False)
        return keras.Sequential([keras.Input((inputs,)), keras.layers.Dropout(dropout), last])

    own = {"model": model, "dataset": lambda _: data, "test": lambda _: data}
    own |= {"loss": staticmethod(lambda a, b: a * b)} if outputs == 1 else {}
    return type("Private", (fl.TorchTask if engine == "torch" else fl.Task,), own | more)


def canaries(engine: str, patients: int, rows: int, **more: Any) -> type:
    """Each patient has a weight of its own, and a gradient far above the norm."""
    x = np.repeat(100 * np.eye(patients, dtype=np.float32), rows, axis=0)
    data = fl.ClientData(x, np.ones((len(x), 1), np.float32), groups=x.argmax(1))
    return task_of(engine, data, outputs=1, **more)


@pytest.mark.parametrize("usual", [None, 2.0])
def test_one_more_patient_changes_the_sum_by_at_most_the_norm(engine: str, usual: Any) -> None:
    # Given 20 patients, and a client that has one more for each kind of patient
    rng = np.random.default_rng(1)
    odd = [(scale, 1) for scale in (1e-25, 1, 1e6, 1e30, np.inf, np.nan)] + [(1, 7)]
    kinds = [(rows, *one) for rows in (1, 3, 50) for one in odd]
    x = np.concatenate([X, *(rng.normal(size=(rows, 3)) * scale for rows, scale, _ in kinds)])
    y = np.concatenate([Y, *(np.full(rows, label) for rows, _, label in kinds)])
    groups = np.append(GROUPS, np.repeat(101 + np.arange(len(kinds)), [k[0] for k in kinds]))

    def indices(_: Any, client: str) -> Any:
        return rng.permutation(np.flatnonzero((groups < 100) | (groups == 100 + int(client))))

    data = fl.ClientData(x.astype(np.float32), y, groups=groups)
    task = task_of(engine, data, client_indices=indices)
    trainer = trainer_of(
        task, training={"micro_batch_size": 16}, dp_sgd={"rows_per_patient": usual}
    )
    without = summed(trainer)
    changes = [np.linalg.norm(summed(trainer, client=str(i + 1)) - without) for i in range(21)]
    # Then the norm is reached but not passed, and a broken patient counts as zero
    assert np.max(changes) == pytest.approx(CLIP, abs=1e-4)
    for (_, scale, label), change in zip(kinds, changes, strict=True):
        assert change < 1e-4 or (np.isfinite(scale) and label == 1)


def test_a_patients_gradient_is_the_clipped_mean_of_its_rows(engine: str) -> None:
    groups = np.random.default_rng(2).geometric(0.3, len(X))
    task = task_of(engine, fl.ClientData(X, np.ones((40, 1), np.float32), groups=groups), 1)
    means = [X[groups == one].mean(0) for one in np.unique(groups)]
    step = sum(mean / max(1, np.linalg.norm(mean) / CLIP) for mean in means)
    trainer = trainer_of(task, training={"micro_batch_size": 6, "proximal_mu": 0.25})
    np.testing.assert_allclose(summed(trainer), step, atol=1e-4)
    np.testing.assert_allclose(summed(trainer, steps=2), 1.75 * step, atol=1e-4)


@pytest.mark.parametrize("usual", [None, 2.5])
def test_rows_per_patient_gives_each_row_one_weight(engine: str, usual: Any, caplog: Any) -> None:
    caplog.set_level("INFO")
    groups = np.random.default_rng(2).geometric(0.3, len(X))
    task = task_of(engine, fl.ClientData(X, np.ones((40, 1), np.float32), groups=groups), 1)
    unclipped = {"clip_norm": 100.0, "rows_per_patient": usual}
    trainer = trainer_of(task, training={"micro_batch_size": 6}, dp_sgd=unclipped)
    trainer.check_data_source()
    assert np.allclose(summed(trainer), X.sum(0) / 2.5, atol=1e-3) == bool(usual)
    assert ("set dp_sgd.rows_per_patient" in caplog.text) == (not usual)
    # A site of 0.7.0 refuses a plan with this key.
    assert ("rows_per_patient" in trainer.plan.model_dump_json()) == bool(usual)


def test_rows_per_patient_needs_groups(engine: str) -> None:
    trainer = trainer_of(task_of(engine, fl.ClientData(X, Y)), dp_sgd={"rows_per_patient": 3.0})
    with pytest.raises(UserError, match="rows_per_patient needs data with groups"):
        trainer.check_data_source()


def test_samples_and_noise_have_the_stated_distributions(engine: str) -> None:
    trainer = trainer_of(canaries(engine, 400, 2))
    taken = np.array([summed(trainer, rate=0.1, turn=turn) for turn in range(40)]) / CLIP
    assert set(taken.round(3).flat) == {0, 1}
    assert taken.mean() == pytest.approx(0.1, abs=0.01)
    assert taken.sum(1).std() == pytest.approx(6, rel=0.35)  # batches of one size would have 0
    of_epoch = summed(trainer, rate=0.1, steps=10) / CLIP
    assert of_epoch.var() == pytest.approx(0.9, rel=0.3)  # a shuffled epoch would have 0
    for rate in (1, 1e-9):  # the second gives empty batches
        sums = np.array([summed(trainer, 3, rate, 4, turn=turn) for turn in range(5)]) / CLIP
        assert (sums.mean(), sums.std()) == pytest.approx((4 * rate, 6), abs=0.4)


def test_canaries_show_no_more_than_epsilon_unless_the_noise_is_broken(engine: str) -> None:
    from scipy.stats import beta

    trainer = trainer_of(canaries(engine, 400, 5, client_indices=lambda *_: np.arange(1000)))
    stated = dp_sgd_noise(trainer.plan.dp_sgd, trainer.plan.training).noise_multiplier

    def audited(noise: float) -> float:
        """A lower bound on epsilon, from Clopper-Pearson bounds on the rates of guesses."""
        sums = np.array([summed(trainer, noise, turn=turn) for turn in range(10)]) / CLIP
        hits, false = (half.sum() for half in np.split(sums > 1.5 * noise, 2, axis=1))
        least, most = beta.ppf(0.01, hits, 2001 - hits), beta.ppf(0.99, false + 1, 2000 - false)
        return float(np.log((least - 1e-5) / most))

    assert audited(stated) < 1 < audited(stated / 5)


def test_a_result_has_only_noisy_figures_which_follow_from_the_whole_seed(engine: str) -> None:
    trainer = trainer_of(canaries(engine, 200, 2, dropout=0.5))
    base = trainer.initial()

    def trained(**job: Any) -> Any:
        return trainer.train(base, replace(Job("0", 1), **job))

    first = trained()
    assert first.metrics == first.extra == first.state == first.sums == {}
    assert first.privacy_unit == "group"
    assert trained(turn=2, version=3).examples == first.examples != 200
    assert trained(noisy_count=7).examples == 7
    assert flat(trained(steps=9, epochs=9).tensors).tobytes() == flat(first.tensors).tobytes()
    results = [
        trained(own_seed=2**bit, noise=DpSgdNoise(1, 20, 0.01, 1)) for bit in range(156, 256)
    ]
    assert len({tensors_sha256(one.tensors) for one in results}) == 100
    counts = [one.examples for one in results]
    assert (np.mean(counts), np.std(counts)) == pytest.approx((200, 20), abs=6)
    # Each row has its own dropout, so a quarter of the patients lose both rows.
    assert summed(trainer).mean() / CLIP == pytest.approx(0.75, abs=0.1)


def test_a_site_trains_whatever_one_patients_values_are(engine: str) -> None:
    x, y = X.copy(), Y.copy()
    x[0], y[1] = np.nan, 7
    experiment = experiment_of(task_of(engine, fl.Examples(x, y)))
    with pytest.raises(UserError):
        check(experiment)
    with reading_context(at_site=True):
        trainer = make_tried_trainer(Plan.of(experiment, "delta"))
        result = trainer.train(trainer.initial(), Job("north", 1, own_seed=2**255))
    assert np.isfinite(flat(result.tensors)).all()
    assert result.privacy_unit == "row"


def failing(engine: str, how: str, fails: Any) -> type:
    """A task in which a row fails if ``fails(row)``. Without DP-SGD, its batches are larger."""

    def preprocess(_: Any, x: Any) -> Any:
        if x.shape[0] != 1:
            return x
        if engine == "torch":
            import torch as library
        else:
            import tensorflow as library
        has_failed = fails(x[0])
        if how == "NaN":
            return library.where(has_failed, np.nan, x)
        return x * library.ones(1)[library.where(has_failed, 1, 0)]

    return task_of(engine, fl.Examples(X, Y), preprocess=preprocess)


@pytest.mark.parametrize("how", ["error", "NaN"])
def test_a_fault_of_all_rows_is_refused(engine: str, how: str) -> None:
    experiment = experiment_of(failing(engine, how, lambda row: row[0] < 99))
    with pytest.raises(UserError):
        check(experiment)
    plan = Plan.of(experiment, "delta")
    with pytest.raises(UserError, match="noise alone"):  # a worker may have another device
        summed(make_trainer(plan))
    with reading_context(at_site=True), pytest.raises(UserError, match="noise alone"):
        make_tried_trainer(plan)


def test_patients_alone_never_make_a_site_refuse(engine: str, caplog: Any) -> None:
    plan = Plan.of(experiment_of(failing(engine, "error", lambda row: row[0] != 0)), "delta")
    with pytest.raises(UserError, match="noise alone"):
        summed(make_trainer(plan))
    with reading_context(at_site=True):
        trainer = make_tried_trainer(plan)
        assert "noise alone" in caplog.text
        assert not summed(trainer).any()


def test_a_model_need_not_take_zeros(engine: str, caplog: Any) -> None:
    plan = Plan.of(experiment_of(failing(engine, "error", lambda row: row[0] == 0)), "delta")
    with reading_context(at_site=True):
        assert summed(make_tried_trainer(plan)).any()
    assert "noise alone" not in caplog.text


@pytest.mark.parametrize("function", ["softmax", "round", "relu"])
def test_a_site_refuses_a_model_only_if_no_weights_give_a_gradient(
    engine: str, function: str, caplog: Any
) -> None:
    def model(_: Any) -> Any:
        """It begins with zeros, at which a ReLU has no gradient."""
        if engine == "torch":
            import torch

            layer = torch.nn.Linear(3, 1, bias=False)
            torch.nn.init.zeros_(layer.weight)
            axes = [1] * (function == "softmax")
            layer.register_forward_hook(lambda *call: getattr(torch, function)(call[2], *axes))
            return layer
        import keras

        layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
        inputs = keras.Input((3,))
        return keras.Model(inputs, getattr(keras.ops, function)(layer(inputs)))

    task = task_of(engine, fl.Examples(X, np.ones((40, 1), np.float32)), 1, model=model)
    plan = Plan.of(experiment_of(task), "delta")
    with reading_context(at_site=True):
        if function == "relu":
            assert not flat(make_tried_trainer(plan).initial()).any()
            assert "with the model's first weights" in caplog.text
        else:
            with pytest.raises(UserError, match=r"even with random weights|^no gradient"):
                make_tried_trainer(plan)


def test_a_penalty_does_not_hide_that_the_examples_have_no_effect(engine: str) -> None:
    def model(_: Any) -> Any:
        if engine == "torch":
            import torch

            layer = torch.nn.Linear(3, 1)
            layer.register_forward_hook(lambda own, _, y: y.round() + own.weight.pow(2).sum())
            return layer
        import keras

        inputs = keras.Input((3,))
        layer = keras.layers.Dense(1, kernel_regularizer="l2")
        return keras.Model(inputs, keras.ops.softmax(layer(inputs)))

    data = fl.Examples(X, Y[:, None].astype(np.float32))
    task = task_of(engine, data, 1, model=model, loss=staticmethod(lambda a, b: a + b))
    with reading_context(at_site=True), pytest.raises(UserError, match="the same gradient"):
        make_tried_trainer(Plan.of(experiment_of(task), "delta"))


def test_a_class_weight_from_the_batch_is_refused(engine: str) -> None:
    def of(out: Any, y: Any) -> Any:  # for a single row, it is 0 or NaN
        return out * y * ((1 - y) / y)

    loss = staticmethod(of if engine == "torch" else lambda y, out: of(out, y))
    task = task_of(engine, fl.Examples(X, Y[:, None].astype(np.float32)), 1, loss=loss)
    with reading_context(at_site=True), pytest.raises(UserError, match="gradient, or fail"):
        make_tried_trainer(Plan.of(experiment_of(task), "delta"))


@pytest.mark.parametrize("with_gradient", [0, 1])
def test_a_site_warns_if_no_patient_has_a_gradient(
    engine: str, with_gradient: int, caplog: Any
) -> None:
    y = np.zeros((40, 1), np.float32)
    y[:with_gradient] = 1
    with reading_context(at_site=True):
        make_tried_trainer(Plan.of(experiment_of(task_of(engine, fl.Examples(X, y), 1)), "delta"))
    assert caplog.text.count("is exactly zero") == 1 - with_gradient


def test_the_log_names_identifiers_that_are_merged(engine: str, caplog: Any) -> None:
    for last, count in (("A", 0), ("007", 1)):
        data = fl.ClientData(X, Y, groups=np.array([*map(str, range(39)), last]))
        trainer_of(task_of(engine, data)).check_data_source()
        assert caplog.text.count("count as one patient") == count
    assert "'007' and '7'" in caplog.text


def test_a_fault_that_begins_later_fails_the_training(engine: str) -> None:
    library = pytest.importorskip(engine)
    switch = library.zeros(()) if engine == "torch" else library.Variable(0.0)
    trainer = trainer_of(failing(engine, "error", lambda row: row[0] * 0 < switch))
    assert summed(trainer).any()
    set_switch = switch.fill_ if engine == "torch" else switch.assign
    set_switch(1.0)
    with pytest.raises(Exception, match="out of bounds"):
        summed(trainer)


@pytest.mark.parametrize("seed", range(20))
def test_micro_batches_have_each_drawn_patient_once_and_whole(seed: int) -> None:
    rng = np.random.default_rng(seed)
    numbers = (2**31 - 1 - rng.integers(rng.choice([3, 30, 300]), size=100)).astype(np.int32)
    rows = rng.permutation(100)[: rng.integers(1, 100)].astype(np.int32)
    size, rate = int(rng.choice([1, 5, 64])), float(rng.choice([0.1, 0.5, 1.0]))
    everybody = [rows[numbers[rows] == one].tolist() for one in np.unique(numbers[rows])]
    draws = np.random.default_rng(seed).random(len(everybody))

    batches = [*Patients.of(rows, numbers).sample(rate, np.random.default_rng(seed), size)]

    found = [part.tolist() for b in batches for part in np.split(b.rows, b.counts.cumsum()[:-1])]
    drawn = [own for own, draw in zip(everybody, draws, strict=True) if draw < rate]
    assert sorted(found) == sorted(drawn)
    assert [row for b in batches for row in b.first_rows] == [own[0] for own in found]
    assert all(len(b.rows) <= size or len(b) == 1 for b in batches)


def test_noise_that_is_drawn_ahead_is_the_same() -> None:
    size = 2**21 + 5
    plain, ahead = (
        np.array([*noise_of_steps(np.random.default_rng(0), 3, size, 2, ahead)])
        for ahead in (False, True)
    )
    assert plain.tobytes() == ahead.tobytes()
    pieces = plain[:, :-5].reshape(4, -1)
    np.testing.assert_allclose(np.cov(pieces), 9 * np.eye(4), atol=0.06)


def losses_of(engine: str) -> dict[str, Any]:
    """Each takes the outputs and the targets."""
    lib = pytest.importorskip("torch") if engine == "torch" else pytest.importorskip("keras").ops

    def cox(out: Any, y: Any) -> Any:  # y says whether there was an event
        at_risk = lib.log(lib.cumsum(lib.exp(out), 0) + 1e-7)
        return -lib.sum((out - at_risk) * y) / lib.sum(y)

    return {
        "cox": cox,
        "pairs": lambda out, y: lib.sum(lib.exp(out - out[:, 0])),
        "squares": lambda out, y: (out - y) ** 2,
        "flat": lambda out, y: lib.relu(out * y - 100),
        "log": lambda out, y: out * lib.log(y - 2),
        "spread": lambda out, y: (out - y) ** 2 + lib.sum(lib.exp(out - out[:, 0])),
    }


@pytest.mark.slow
@pytest.mark.parametrize("name", ["cox", "pairs", "squares", "flat", "log", "spread"])
def test_a_site_refuses_a_loss_that_only_compares(engine: str, name: str) -> None:
    of = losses_of(engine)[name]
    loss = staticmethod(of if engine == "torch" else lambda y, out: of(out, y))
    task = task_of(engine, fl.Examples(X, X[:, :1] ** 2 + 3), 1, loss=loss)
    refused = pytest.raises(UserError, match="affect each other")
    with reading_context(at_site=True), refused if name in ("cox", "pairs") else nullcontext():
        assert make_tried_trainer(Plan.of(experiment_of(task), "delta")).initial()


@pytest.mark.slow
@pytest.mark.parametrize("y", [Y, Y * 0, Y + 7], ids=["usual", "all pass", "all fail"])
def test_a_site_refuses_a_softmax_of_one_output_whatever_its_labels(engine: str, y: Any) -> None:
    def tried(loss: Any, **more: Any) -> Any:
        task = task_of(engine, fl.Examples(X, y), 1, loss=loss, **more)
        with reading_context(at_site=True):
            return make_tried_trainer(Plan.of(experiment_of(task), "delta"))

    if engine == "torch":
        from torch import nn

        right, wrong = nn.BCEWithLogitsLoss(), [partial(tried, nn.CrossEntropyLoss())]
    else:
        from keras import Input, Sequential, layers

        right = "binary_crossentropy"
        wrong = [
            partial(tried, "sparse_categorical_crossentropy"),
            partial(
                tried, right, model=lambda _: Sequential([Input((3,)), layers.Dense(1, "softmax")])
            ),
        ]
    assert tried(right).initial()
    for make in wrong:
        with pytest.raises(UserError, match="one output"):
            make()


def task_with_loss(engine: str, kind: str, data: Any) -> type:
    """Only a loss of the kinds "default", "cast" and "partial" takes any dtype."""
    if kind == "default":
        return task_of(engine, data)
    if engine == "torch":
        from torch import nn

        entropy = nn.functional.cross_entropy

        class Stepped(nn.Linear):
            def training_step(self, batch: Any) -> Any:
                return entropy(self(batch[0]), batch[1])

        class Loss(nn.Module):
            forward = staticmethod(entropy)

        losses = {"object": Loss(), "partial": partial(entropy), "margin": nn.MultiMarginLoss()}
        if kind == "cast":
            return task_of(engine, data, 1, loss=nn.MSELoss())
        more = {"loss": losses[kind]} if kind in losses else {"model": lambda _: Stepped(3, 2)}
        return task_of(engine, data, **more)
    import keras

    class Own(keras.Sequential):
        def compute_loss(self, x: Any, y: Any, y_pred: Any, *_: Any, **__: Any) -> Any:
            return keras.ops.mean(keras.ops.take_along_axis(y_pred, y[:, None], 1))

    if kind == "cast":
        return task_of(engine, data, 1, loss=staticmethod(lambda y, out: (out - y) ** 2))
    return task_of(engine, data, model=lambda _: Own([keras.Input((3,)), keras.layers.Dense(2)]))


@pytest.mark.slow
def test_a_sites_whole_targets_suit_each_loss(engine: str, tmp_path: Path, caplog: Any) -> None:
    file = tmp_path / "t.csv"
    np.savetxt(file, np.c_[X, Y], "%g", ",", header="a,b,c,y", comments="")

    def step(kind: str, **more: Any) -> Any:
        with reading_context(at_site=True, by_patient=True):
            data = fl.read_csv(file, target="y", features=[*"abc"], **more)
            experiment = experiment_of(task_with_loss(engine, kind, data.examples))
            return summed(make_tried_trainer(Plan.of(experiment, "delta")))

    # So a patient with a fraction changes nothing for the others.
    for kind in ["default", "cast", *(["partial"] if engine == "torch" else [])]:
        np.testing.assert_array_equal(step(kind), step(kind, target_kind="numbers"))
    assert "does not cover" not in caplog.text
    for kind in ["model", *(["object", "margin"] if engine == "torch" else [])]:
        caplog.clear()
        assert step(kind).any()
        assert "which [dp_sgd] does not cover" in caplog.text


def test_a_coupling_loss_and_a_shared_patient_are_refused(engine: str) -> None:
    data = fl.ClientData(X, X[:, :1], groups=GROUPS)
    pairwise = staticmethod(lambda a, b: ((a - b) - (a - b)[:, 0]) ** 2)
    with pytest.raises(UserError, match="affect each other"):
        check(experiment_of(task_of(engine, data, 1, loss=pairwise)))
    shared = task_of(engine, data, 1, owners=lambda _: np.arange(40) % 2)
    with pytest.raises(UserError, match="at several clients"):
        check(experiment_of(shared, clients=2, partition={"kind": "natural"}))


@pytest.mark.parametrize("weight", [0.1, 1.5, 100])
def test_a_loss_may_weigh_a_rare_label_but_not_divide_by_it(engine: str, weight: float) -> None:
    def weighted(a: Any, b: Any, divides: bool) -> Any:
        weights = 1 + (weight - 1) * (b if engine == "torch" else a)
        return weights * (a - b) ** 2 / (sum(weights) / len(a) if divides else 1)

    data = fl.Examples(X / 10, np.eye(40, 1, -17, np.float32))
    plain, divided = (
        trainer_of(task_of(engine, data, 1, loss=staticmethod(loss)))
        for loss in (lambda a, b: weighted(a, b, False), lambda a, b: weighted(a, b, True))
    )
    plain.check_values()
    with pytest.raises(UserError, match=r"no layer's dim or axis.*batch's weights"):
        divided.check_values()


def test_the_log_counts_left_out_patients_and_names_a_large_delta(engine: str, caplog: Any) -> None:
    for delta in (0.04, 0.05):
        task = task_of(engine, fl.ClientData(X, Y, groups=GROUPS))
        trainer_of(task, dp_sgd={"delta": delta}).check_values()
        assert ("not below 1 / 20 patients" in caplog.text) == (delta == 0.05)
    x, y = X.copy(), Y.copy()
    x[:5], y[-3:] = np.nan, 7
    task = task_of(engine, fl.ClientData(x, y, groups=GROUPS))
    trainer = trainer_of(task, training={"micro_batch_size": 6})
    for turn in (1, 2):
        summed(trainer, steps=3, turn=turn)
    assert caplog.text.count("5 of its 20 patients") == 1


@pytest.mark.parametrize("kind", ["contiguous", "iid", "dirichlet", "shards", "power-law"])
def test_partitions_deal_whole_patients_only_with_dp_sgd(kind: str) -> None:
    groups = np.random.default_rng(3).permutation(GROUPS)
    task = task_of("keras", fl.ClientData(X, Y, groups=groups))
    plan = Plan.of(experiment_of(task, 3, partition={"kind": kind}), "delta")
    private, baseline, usual = (
        [load_task(one).client_indices(client).tolist() for client in "012"]
        for one in (plan, plan_alone(plan), plan.model_copy(update={"dp_sgd": None}))
    )
    assert sorted(np.concatenate(private)) == [*range(40)]
    assert sum(len({*groups[rows]}) for rows in private) == 20
    assert baseline == private
    assert usual == [rows.tolist() for rows in partition(plan.partition, Y, 3, plan.seed)]


@pytest.mark.tensorflow
def test_a_keras_loss_without_a_reduction_is_explained() -> None:
    loss = pytest.importorskip("keras").losses.SparseCategoricalCrossentropy(reduction="none")
    private = experiment_of(task_of("keras", fl.Examples(X, Y), loss=loss))
    for experiment in (private, private.model_copy(update={"dp_sgd": None})):
        with pytest.raises(UserError, match="Remove its reduction"):
            check(experiment)


@pytest.mark.slow
def test_a_simulation_learns_and_repeats_itself(engine: str, tmp_path: Path) -> None:
    task = task_of(engine, fl.Examples(np.tile(X, (10, 1)), np.tile(Y, 10)), dropout=0.1)
    tables = {"experiment": {"versions": 8}, "dp_sgd": {"epsilon": 8.0, "trainings": None}}
    experiment = experiment_of(task, 4, **tables, training={"steps": 3})
    runs = [fl.run(experiment, clock="virtual", slots=1, out=tmp_path / out) for out in "ab"]
    assert runs[0].accuracy > 0.85
    assert tensors_sha256(runs[0].weights()) == tensors_sha256(runs[1].weights())


def test_lost_groups_and_splits_that_move_others_are_refused() -> None:
    def unit_of(data: Any) -> str:
        return privacy_unit(load_task(Plan.of(experiment_of(task_of("keras", data)), "delta")))

    assert unit_of(fl.Examples(X * 2, Y + 0)) == "row"
    by_rows = fl.ClientData(X.copy(), Y.copy()).split(0.5)[0]
    grouped = fl.ClientData(X.copy(), Y.copy(), groups=GROUPS)
    train = grouped.split(0.2)[0]
    assert unit_of(replace(train, x=train.x * 2)) == "group"
    with pytest.raises(UserError, match="have none"):
        unit_of(fl.Examples(train.x[1:] * 2, train.y[1:] + 0))
    for data in (
        by_rows,
        fl.Examples(by_rows.x * 2, by_rows.y + 0),
        by_rows.split(0.3, groups=np.arange(20))[0],
        grouped.split(0.2, stable=False)[0],
    ):
        with pytest.raises(UserError, match="would move others"):
            unit_of(data)


def test_settings_that_do_not_fit_are_refused(caplog: pytest.LogCaptureFixture) -> None:
    task = task_of("keras", fl.Examples(X, Y))
    for tables in (
        {"training": {"algorithm": "ditto"}},
        {"training": {"engine": "jax"}},
        {"aggregation": {"strategy": "scaffold"}},
        {"participation": {"selection": "oort"}},
        {"participation": {"lora_ranks": [1]}},
        {"devices": {"stragglers": 0.5}},
    ):
        with pytest.raises(ValidationError, match=r"\[dp_sgd\]"):
            experiment_of(task, **tables)
    with pytest.raises(UserError, match="its own client algorithm"):
        check_dp_sgd_plan(Plan.of(experiment_of(task), "delta", asks="control-variate-I"))
    for kind in (fl.ArrayTask, fl.StreamedTask):
        with pytest.raises(UserError, match=rf"dp_sgd.*{kind.__name__}"):
            trainer_of(type("Own", (kind,), dict.fromkeys(kind.__abstractmethods__, print)))
    experiment_of(task, training={"batch_size": 32})
    assert "training.batch_size has no effect with [dp_sgd]" in caplog.text

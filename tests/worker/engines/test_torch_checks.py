"""The checks of a PyTorch task, and its ``DataLoader``s. The tests follow each message's advice."""

from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402
from torch.nn import functional as F  # noqa: E402
from torch.utils.data import DataLoader, SubsetRandomSampler, default_collate  # noqa: E402

import fluffle as fl  # noqa: E402
from fluffle.worker.training.interface import Job  # noqa: E402
from tests.worker.engines.torch_tasks import trainer_of  # noqa: E402
from tests.worker.engines.torch_turns import DATA, X, Y, assert_same, flat, turn, with_loss  # noqa: E402

pytestmark = pytest.mark.extras

ITEMS = [*zip(X, Y, strict=True)]
#: Sequences of 9 tokens. The label 0 is padding.
TAGGED = (
    X.reshape(40, 9, 4),
    (Y[:, None] % 2 + 1) * (torch.arange(9) <= torch.arange(40)[:, None] % 9),
)


@pytest.fixture(autouse=True)
def same_weights() -> None:
    """Fluffle compares losses, and with some random weights two of them are equal by chance."""
    torch.manual_seed(0)


def task_of(model: Any = flat, data: Any = DATA, **arguments: Any) -> Any:
    return fl.torch_task(model, data, data, **arguments)


def masked(outputs: Any, y: Any) -> Any:
    return (F.cross_entropy(outputs.mT, y, reduction="none") * (y > 0) / (y > 0).sum()).sum()


@pytest.mark.parametrize("micro", [1, 3])
def test_a_wrong_gradient_of_micro_batches_names_the_weight(micro, said) -> None:
    def result(micro: Any, **stated: Any) -> Any:
        said.clear()
        task = task_of(lambda: nn.Linear(4, 3), TAGGED, loss=masked, **stated)
        return turn(task, micro_batch_size=micro, learning_rate=0.5)

    for stated in ({"batch_weight": "examples"}, {"batch_weight": "sum"}):
        result(micro, **stated)
        assert any("off that of the whole batch" in one and "batch_weight" in one for one in said)
    stated = {"batch_weight": lambda batch: (batch[1] > 0).sum()}
    assert_same(result(None, **stated), result(micro, **stated))
    assert "batch_weight" not in str(said)


def test_a_mask_is_noticed_with_weights_of_zeros() -> None:
    model = nn.Linear(4, 3, bias=False)
    nn.init.zeros_(model.weight)
    with pytest.raises(fl.UserError, match="batch_weight=lambda"):
        trainer_of(task_of(model, TAGGED, loss=masked))


def test_padding_that_no_trial_batch_has_is_noticed() -> None:
    x, y = TAGGED[0], torch.ones(40, 9, dtype=torch.int64)
    y[15, 1:] = -100
    task = task_of(nn.Linear(4, 3), (x, y), loss=lambda o, y: F.cross_entropy(o.mT, y))
    with pytest.raises(fl.UserError, match="batch_weight=lambda"):
        trainer_of(task, batch_size=2)


def test_dropout_batch_norm_and_random_transforms_are_no_false_alarm(said) -> None:
    class Noisy(torch.utils.data.Subset):
        def __getitems__(self, places: list[int]) -> Any:
            return [(X[i] + torch.randn(6), Y[i]) for i in places]

    norms = nn.BatchNorm2d(1), nn.BatchNorm2d(1, track_running_stats=False)
    attention = nn.TransformerEncoderLayer(6, 2, 8, batch_first=True)
    model = nn.Sequential(*norms, nn.Dropout2d(), nn.Flatten(1, 2), attention, flat())
    task = task_of(model, Noisy(ITEMS, range(40)), step=with_loss, augment=F.dropout)
    trainer_of(task, micro_batch_size=2)
    assert "batch_weight" not in str(said)


def test_padding_that_only_the_loss_masks_names_the_ignored_label(said) -> None:
    arguments = {"model": nn.Linear(4, 3), "data": TAGGED, "loss": masked, "outputs": "tokens"}
    arguments["batch_weight"] = lambda batch: (batch[1] > 0).sum()
    model, found = turn(task_of(**arguments, ignore_index=0))
    x, y = TAGGED
    assert found["accuracy"] == pytest.approx((model(x).argmax(2) == y)[y > 0].float().mean())
    assert "ignore_index" not in str(said)
    trainer_of(task_of(**arguments))
    assert "state ignore_index=0" in str(said)


def test_probabilities_of_classes_give_the_metrics_of_their_logits(said) -> None:
    def step(model: Any, batch: Any) -> Any:
        loss, logits = with_loss(model, batch)
        return loss, logits.softmax(1)

    trainer_of(task_of(step=step, outputs="classes"))
    assert "State outputs='class_probabilities'" in str(said)
    metrics = ["accuracy", "perplexity"]
    stated = task_of(step=step, metrics=metrics, outputs="class_probabilities")
    assert_same(turn(stated), turn(task_of(metrics=metrics)))


def mixed(items: list[Any]) -> Any:
    x, y = default_collate(items)
    return x.lerp(x.flip(0), torch.rand(())), y


def test_evaluations_have_their_own_collate(said) -> None:
    stated = turn(task_of(data=ITEMS, collate=mixed, test_collate=default_collate), validation=0.2)
    loaders = DataLoader(ITEMS, 8, shuffle=True, collate_fn=mixed), DataLoader(ITEMS, 30)
    assert_same(stated, turn(fl.torch_task(flat, *loaders), validation=0.2))
    assert stated[1]["loss"] == pytest.approx(F.cross_entropy(stated[0](X), Y).item())
    assert "test_collate" not in str(said)
    trainer_of(task_of(data=ITEMS, collate=mixed))
    assert "test_collate=default_collate" in str(said)


def test_loaders_may_divide_one_data_set() -> None:
    a, b, test = (
        DataLoader(ITEMS, 4, sampler=SubsetRandomSampler(range(n, 40, 3))) for n in range(3)
    )
    trainer = trainer_of(fl.torch_task(flat, {"a": a, "b": b}, test), partition="natural")
    assert trainer.plan.training.batch_size == 4
    assert trainer.train(trainer.initial(), Job("0", 1)).examples == 14
    assert trainer.evaluate(trainer.initial())[1] == 13


LOADER = DataLoader(ITEMS, 8)
BINARY = {"model": lambda: flat(1), "loss": nn.BCEWithLogitsLoss()}
HINGE = {"model": lambda: flat(1), "data": (X, Y % 2), "metrics": ["f1"]}
HINGE["loss"] = lambda o, y: (1 - o[:, 0] * (2 * y - 1)).relu().mean()
RARE = {"model": lambda: flat(1), "data": (X, (torch.arange(40) % 20 == 0).float()[:, None])}
RARE["batch_weight"] = "examples"
#: The words of a refusal: the arguments that cause it, and those that follow its advice.
REFUSALS = {
    "Set training.batch_size = 5": ({"data": DataLoader(ITEMS, 5)}, {"data": LOADER}),
    "drop_last disagrees": ({"data": LOADER, "drop_last": True}, {"drop_last": False}),
    "collate disagrees": ({"data": LOADER, "collate": mixed}, {"collate": None}),
    "a batch_sampler": ({"data": DataLoader(ITEMS, batch_sampler=[[0]])}, {"data": LOADER}),
    "takes each example once": ({"data": DataLoader(ITEMS, 8, sampler=[0])}, {"data": LOADER}),
    "the same batch_size": ({"data": [LOADER, DataLoader(ITEMS)]}, {"data": [LOADER] * 2}),
    "label 2, but .* 0 to 1": (BINARY | {"data": (X, Y % 2 + 1)}, {"data": (X, Y == 2)}),
    "label 255": (
        BINARY | {"model": lambda: flat(2), "data": [(X[0], torch.tensor([0, 255]))] * 4},
        {"data": [(X[0], torch.tensor([0, 1]))] * 4},
    ),
    "labels -1 and 1": (BINARY | {"loss": nn.SoftMarginLoss()}, {"data": (X, Y % 2 * 2 - 1)}),
    "state outputs='logit'": (HINGE, {"outputs": "logit"}),
    "'logit' disagrees with the loss": ({"outputs": "logit"}, {"outputs": None}),
    "'next_tokens' does not fit": (
        {"step": with_loss, "outputs": "next_tokens"},
        {"outputs": "classes"},
    ),
    "must return one number": ({"step": with_loss, "batch_weight": list}, {"batch_weight": len}),
    "loss is not finite for a batch": (
        RARE | {"loss": lambda o, y: (o * y).sum() / y.sum()},
        {"loss": lambda o, y: (o * y).sum() / y.sum().clamp(min=1)},
    ),
    "overflow in float16": (
        {"data": (X * 1e6, Y), "mixed_precision": "float16"},
        {"mixed_precision": "bfloat16"},
    ),
}


@pytest.mark.parametrize("words", REFUSALS)
def test_the_advice_of_a_refusal_works(words: str) -> None:
    wrong, mended = REFUSALS[words]
    with pytest.raises(fl.UserError, match=words):
        turn(task_of(**wrong))
    assert np.isfinite(turn(task_of(**wrong | mended))[1]["loss"])


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_a_scripted_module_needs_a_function() -> None:
    with pytest.raises(fl.UserError, match=r"torch\.jit\.script .* a function"):
        turn(task_of(torch.jit.script(flat())))
    assert_same(turn(task_of(lambda: torch.jit.script(flat()))), turn(task_of()))


def test_a_partition_by_label_names_the_label() -> None:
    items = [{"input": x, "kind": y} for x, y in ITEMS]
    arguments = {"data": items, "step": lambda model, batch: with_loss(model, [*batch.values()])}
    with pytest.raises(fl.UserError, match=r"finds no label .* label="):
        turn(task_of(**arguments), partition="shards")
    assert "accuracy" in turn(task_of(**arguments, label="kind"), partition="shards")[1]


@pytest.mark.parametrize("has_sigmoid", [False, True])
def test_only_a_sigmoid_before_a_loss_of_logits_gets_a_warning(has_sigmoid, said) -> None:
    model = nn.Sequential(*flat(1), *[nn.Sigmoid()] * has_sigmoid)
    nn.init.constant_(model[1].bias, 0.5)
    trainer_of(task_of(model, (X / 100, Y % 2), loss=nn.BCEWithLogitsLoss()))
    assert ("Remove the sigmoid" in str(said)) == has_sigmoid


def test_a_short_turn_in_float16_loses_no_step() -> None:
    half, full = (
        turn(task_of(lambda: flat(1), (X, Y + 250.0), loss=nn.MSELoss(), mixed_precision=one))[0]
        for one in ("float16", None)
    )
    torch.testing.assert_close(half.state_dict(), full.state_dict(), rtol=1e-2, atol=1e-2)


def test_a_frozen_weight_that_changes_late_in_a_turn_is_refused() -> None:
    class Late(nn.Sequential):
        calls = 0

        def forward(self, x: Any) -> Any:
            self.calls += 1
            self[1].bias += self.calls == 3
            return super().forward(x)

    model = Late(*flat())
    model[1].bias.requires_grad_(False)
    trainer = trainer_of(task_of(model), batch_size=4)
    with pytest.raises(fl.UserError, match=r"frozen parameter 1\.bias"):
        trainer.train(trainer.initial(), Job("0", 1))


@pytest.mark.parametrize(("columns", "precision"), [(1, None), (3, "bfloat16")])
def test_the_metrics_of_a_regression_are_those_of_scikit_learn(columns, precision) -> None:
    sklearn = pytest.importorskip("sklearn.metrics")
    theirs = {
        "mae": sklearn.mean_absolute_error,
        "rmse": sklearn.root_mean_squared_error,
        "r2": sklearn.r2_score,
    }
    metrics = {name: name for name in theirs} | {"mean": lambda y_true, y_pred: y_true.mean()}
    metrics |= {f"their {name}": fl.over_all(one) for name, one in theirs.items()}
    y = X[:, 0, 0, :columns].squeeze(1) + 5
    _, found = turn(
        task_of(
            flat(columns), (X, y), loss=nn.MSELoss(), metrics=metrics, mixed_precision=precision
        )
    )
    for name in theirs:
        assert found[name] == pytest.approx(found[f"their {name}"], rel=1e-5)
    assert found["mean"] == pytest.approx(y.mean().item())


def test_weight_decay_is_short_for_the_parameter() -> None:
    long = {"optimizer_parameters": {"weight_decay": 9.0}}
    assert_same(turn(task_of(), weight_decay=9.0), turn(task_of(), **long))
    with pytest.raises(fl.UserError, match="disagrees"):
        turn(task_of(), weight_decay=1.0, **long)


def test_a_training_that_changes_no_weight_is_named_once(tmp_path, said) -> None:
    keys = {"clock": "virtual", "slots": 2, "progress": False, "clients": 2, "versions": 4}
    keys["optimizer"] = "sgd"  # for others, each process takes seconds to import torch.optim
    fl.run(task=task_of(), out=tmp_path, version_schedule={"kind": "linear", "over": 1}, **keys)
    (line,) = (one for one in said if "changed no weight" in one)
    assert "version_schedule has reached the rate 0" in line


def test_the_advised_batch_weight_fits_a_dict() -> None:
    items = [{"input": x, "target": y} for x, y in zip(*TAGGED, strict=True)]
    with pytest.raises(fl.UserError, match=r"lambda batch: \(batch\['target'\] != 0\)\.sum"):
        trainer_of(task_of(nn.Linear(4, 3), items, loss=masked, ignore_index=0))


def test_a_loss_with_weights_takes_one_squeezed_output() -> None:
    class Squeezed(nn.Sequential):
        def forward(self, x: Any) -> Any:
            return super().forward(x).squeeze()

    loss = nn.BCEWithLogitsLoss(pos_weight=torch.tensor([2.0]))
    task = task_of(Squeezed(flat(1)), (X, Y % 2), loss=loss)
    assert_same(turn(task), turn(task, micro_batch_size=7))


def test_a_refused_batch_names_the_axis_or_the_label() -> None:
    class Moved(nn.Linear):
        def forward(self, x: Any) -> Any:
            return super().forward(x).movedim(-1, 1)

    for data in (TAGGED, (TAGGED[0], TAGGED[1] * 5)):
        with pytest.raises(fl.UserError, match=r"return logits.movedim\(-1, 1\)"):
            turn(task_of(nn.Linear(4, 11), data))
        turn(task_of(Moved(4, 11), data))
    items = [(x, y, 0) for x, y in ITEMS]
    with pytest.raises(fl.UserError, match="set label="):
        turn(task_of(data=items))
    turn(task_of(data=items, label=1))


def test_a_warm_up_from_0_is_correct(tmp_path, no_warning) -> None:
    keys = {"clock": "virtual", "slots": 1, "progress": False, "clients": 2, "versions": 4}
    keys |= {"optimizer": "sgd", "strategy": "fedavg", "mode": "cohort", "validation": 0.0}
    task = fl.torch_task(flat, (X[:30], Y[:30]), (X[30:], Y[30:]))
    run = fl.run(task=task, out=tmp_path, learning_rate=lambda v: 0.01 * (v > 1), **keys)
    assert run.status == "finished"


def test_data_sets_in_the_place_of_unlike_loaders_need_the_batch_size() -> None:
    parts = {"a": ITEMS[:15], "b": ITEMS[15:]}
    with pytest.raises(fl.UserError, match=r"pass their data sets.*set training\.batch_size"):
        task_of(data={name: DataLoader(one, len(one)) for name, one in parts.items()})
    model, _ = turn(task_of(data=parts), batch_size=25, learning_rate=0.1, partition="natural")
    trainer = trainer_of(task_of(data=parts))
    trainer.weights.reset(True)
    F.cross_entropy(trainer.model(X[:15]), Y[:15]).backward()
    whole_batch = [one - 0.1 * one.grad for one in trainer.model.parameters()]
    torch.testing.assert_close([*model.parameters()], whole_batch)


def test_a_loaded_model_stays_if_the_function_returns_the_same_module(tmp_path) -> None:
    keys = {"clock": "virtual", "slots": 1, "progress": False, "clients": 2, "versions": 2}
    run = fl.run(task=task_of(), out=tmp_path, optimizer="sgd", **keys)
    module = flat()
    loaded = fl.load(tmp_path, model=lambda: module)
    last, earlier = loaded.model, loaded.model_of(1)
    torch.testing.assert_close(last.state_dict(), run.model.state_dict())
    torch.testing.assert_close(earlier.state_dict(), run.model_of(1).state_dict())

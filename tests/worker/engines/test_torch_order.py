"""The metrics compare each output with its own target, or the task is told how to change."""

from typing import Any

import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402
from torch.nn import functional as F  # noqa: E402

import fluffle as fl  # noqa: E402
from tests.worker.engines.torch_tasks import trainer_of  # noqa: E402
from tests.worker.engines.torch_turns import X, Y, flat, turn  # noqa: E402

pytestmark = pytest.mark.extras

#: Sequences of 8 tokens, in which each token is followed by the next higher one.
TOKENS = (torch.randint(20, (40, 1), generator=torch.manual_seed(0)) + torch.arange(8)) % 20


def language_task(returned: Any, outputs: str = "tokens", **arguments: Any) -> Any:
    """A model that predicts every token. Its step computes time first."""

    def step(model: Any, batch: Any) -> Any:
        logits = model(batch[0].T)
        loss = F.cross_entropy(logits.flatten(0, 1), (batch[0].T.flatten() + 1) % 20)
        return loss, returned(logits)

    model = nn.Embedding.from_pretrained(9 * torch.eye(20).roll(1, 1), freeze=False)
    data = TOKENS, (TOKENS + (outputs == "tokens")) % 20
    arguments = {"metrics": ["accuracy", "perplexity"], "batch_weight": "examples"} | arguments
    return fl.torch_task(model, data, data, step=step, outputs=outputs, **arguments)


@pytest.mark.parametrize(
    ("shaped", "size", "outputs"),
    [
        (lambda logits: logits.flatten(0, 1), 5, "tokens"),
        (lambda logits: logits, 5, "tokens"),
        (lambda logits: logits, 8, "tokens"),
        (lambda logits: logits, 8, "next_tokens"),
    ],
    ids=["flat", "other shape", "same shape", "next tokens"],
)
def test_outputs_with_time_first_are_refused(shaped, size, outputs) -> None:
    with pytest.raises(fl.UserError, match=r"batch first.*outputs\.transpose\(0, 1\)"):
        trainer_of(language_task(shaped, outputs), batch_size=size)
    task = language_task(lambda logits: shaped(logits.transpose(0, 1)), outputs)
    _, metrics = turn(task, batch_size=size)
    assert metrics["accuracy"] == 1
    assert metrics["perplexity"] == pytest.approx(1, abs=0.01)


def test_flat_outputs_for_next_tokens_keep_all_classes() -> None:
    with pytest.raises(fl.UserError, match="batch first"):
        trainer_of(language_task(lambda logits: logits[:-1].flatten(0, 1), "next_tokens"))
    task = language_task(lambda logits: logits[:-1].transpose(0, 1).flatten(0, 1), "next_tokens")
    assert turn(task)[1]["accuracy"] == 1


def test_an_own_metric_may_take_time_first() -> None:
    def right(outputs: Any, y: Any) -> Any:
        return (outputs.argmax(-1) == y.T).float().mean()

    assert turn(language_task(lambda logits: logits, metrics={"right": right}))[1]["right"] == 1


def test_a_regression_with_time_first_is_refused() -> None:
    def task(returned: Any) -> Any:
        def step(model: Any, batch: Any) -> Any:
            outputs = model(batch[0].T[..., None])[..., 0]
            return F.l1_loss(outputs, batch[1].T), returned(outputs)

        data = TOKENS.float(), TOKENS.float()
        return fl.torch_task(lambda: nn.Linear(1, 1), data, data, step=step, metrics=["mae"])

    with pytest.raises(fl.UserError, match="batch first"):
        turn(task(lambda outputs: outputs))
    _, metrics = turn(task(lambda outputs: outputs.transpose(0, 1)))
    assert metrics["mae"] == pytest.approx(metrics["loss"], rel=1e-4)


def test_a_default_accuracy_of_outputs_in_another_order_is_refused() -> None:
    def loss(outputs: Any, y: Any) -> Any:
        return F.cross_entropy(outputs.flip(0), y)

    def step(model: Any, batch: Any) -> Any:
        outputs = model(batch[0].flip(0))
        return loss(outputs, batch[1]), outputs

    with pytest.raises(fl.UserError, match=r"metrics=\[\]"):
        trainer_of(fl.torch_task(flat, (X, Y), (X, Y), step=step))
    assert "accuracy" not in turn(fl.torch_task(flat, (X, Y), (X, Y), step=step, metrics=[]))[1]


CORRECT = {
    "dropout": lambda model, x: F.dropout(model(x)),
    "random classes": lambda model, x: F.gumbel_softmax(model(x), hard=True),
    "batch statistics": lambda model, x: F.batch_norm(model(x), None, None, training=True),
    "attention over the batch": lambda model, x: (model(x) @ model(x).T).softmax(1) @ model(x),
    "a graph by position": lambda model, x: model(x + x.roll(1, 0) + x.flip(0)),
    "a whole graph": lambda model, x: model(X[: len(x)]),
    "equal outputs": lambda model, x: 0 * model(x),
}


@pytest.mark.parametrize("name", CORRECT)
def test_a_correct_step_is_left_alone(name: str, said) -> None:
    def step(model: Any, batch: Any) -> Any:
        outputs = CORRECT[name](model, batch[0])
        return F.cross_entropy(outputs, batch[1]), outputs

    turn(fl.torch_task(flat, (X, Y), (X, Y), step=step, outputs="classes"))
    assert "batch first" not in str(said)

"""An evaluation that forgets ``model.eval()`` is corrected. One that wants training mode is not."""

from __future__ import annotations

import copy
import dataclasses
import threading

import pytest

from fluffle import UserError
from fluffle.worker.engines.arrays.torch_eval_mode import EvaluationMode

torch = pytest.importorskip("torch")
nn = torch.nn

pytestmark = [pytest.mark.filterwarnings("ignore:evaluate"), pytest.mark.extras]
X = torch.linspace(-1, 3, 128).reshape(16, 8)
CORRECTED = "does not call model.eval()"
WARNED = "in training mode, so its metrics"


class Functional(nn.Linear):
    def forward(self, x):
        return nn.functional.dropout(super().forward(x), 0.5, self.training)


class Sampling(nn.Linear):
    def forward(self, x):
        return super().forward(x) + torch.randn(8)


@dataclasses.dataclass
class Scaling(nn.Module):
    factor: float

    def __post_init__(self):
        super().__init__()

    def forward(self, x):
        return self.factor * x


class Recurrent(nn.LSTM):
    def forward(self, x):
        return super().forward(x)[0]


class Auxiliary(nn.Sequential):
    def forward(self, x):
        outputs = super().forward(x)
        return {"main": outputs} if self.training else outputs


def network():
    return nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Dropout(0.5))


FROZEN = network().eval()


def measure(model):
    with torch.no_grad():
        return model(X).square().mean().item()


def fine_tuned(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(3):
        optimizer.zero_grad()
        model(X).square().mean().backward()
        optimizer.step()
    return model


def plain(evaluate):
    torch.manual_seed(0)
    return evaluate()


def watched(evaluate, mode=None, has_statistics=True):
    """Returns the losses of three evaluations."""
    mode = mode or EvaluationMode(corrects=True)
    return [
        mode.evaluated(lambda: {"loss": plain(evaluate)}, has_statistics)["loss"] for _ in range(3)
    ]


@pytest.mark.filterwarnings("ignore:.*torch.jit")
@pytest.mark.parametrize(
    "make",
    [
        network,
        lambda: Functional(8, 8),
        lambda: Recurrent(8, 8, num_layers=2, dropout=0.5),
        lambda: nn.TransformerEncoderLayer(8, 2, 8),
        lambda: nn.Sequential(network().eval(), nn.Dropout(0.5)),
        lambda: torch.jit.script(network()),
    ],
    ids=["layers", "functional", "recurrent", "attention", "pretrained part", "script"],
)
def test_a_forgotten_eval_is_corrected(make, said):
    assert watched(lambda: measure(make())) == [plain(lambda: measure(make().eval()))] * 3
    assert [CORRECTED in line for line in said] == [True]


def test_an_evaluation_without_no_grad_is_corrected():
    wanted = plain(lambda: measure(network().eval()))
    assert watched(lambda: network()(X).square().mean().item()) == [wanted] * 3


def test_a_fine_tuning_keeps_training_mode():
    def forgets():
        model = network()
        return measure(model) + measure(fine_tuned(copy.deepcopy(model)))

    def careful():
        model = network()
        return measure(model.eval()) + measure(fine_tuned(model.train()).eval())

    assert watched(forgets) == [plain(careful)] * 3


def test_a_careful_call_does_not_hide_a_forgotten_one():
    def personal():
        return measure(fine_tuned(network().train()).eval())

    wanted = plain(lambda: measure(network().eval()) + personal())
    assert watched(lambda: measure(network()) + personal()) == [wanted] * 3


def test_earlier_evaluations_do_not_decide_the_result():
    mode = EvaluationMode(corrects=True)
    for evaluate in (
        lambda: 0.0,
        lambda: measure(network()),
        lambda: network()(X).square().mean().item(),
        with_gradients_throughout,
    ):
        assert watched(evaluate, mode) == watched(evaluate)


def test_an_evaluation_that_may_vary_is_watched_after_a_careful_start():
    mode = EvaluationMode(corrects=True, may_vary=True)
    careful = watched(lambda: measure(network().eval()), mode)
    assert watched(lambda: measure(network()), mode) == careful


def test_statistics_that_are_not_among_the_weights_come_from_the_batch():
    def careful():
        model = network()
        model[2].eval()
        return measure(model)

    assert watched(lambda: measure(network()), has_statistics=False) == [plain(careful)] * 3


def test_a_kept_model_is_corrected_after_its_first_training(said):
    model = network().eval()  # as a pretrained model arrives
    mode = EvaluationMode(corrects=True)
    before = watched(lambda: measure(model), mode)
    assert not said
    model.train()
    assert watched(lambda: measure(model), mode) == before
    assert all(layer.training for layer in model.modules())
    assert [CORRECTED in line for line in said] == [True]


def with_new_statistics():
    model = network()
    measure(model)
    return measure(model.eval())


def with_sampled_dropout():
    model = network().eval()
    model[2].train()
    return measure(model)


def with_gradients_throughout():
    return fine_tuned(network())(X).square().mean().item()


def with_a_frozen_part():
    return measure(FROZEN) + with_new_statistics()


def with_a_transformed_model():
    return torch.func.vmap(torch.func.jacrev(nn.Linear(8, 8)))(X).sum().item()


def with_other_outputs():
    with torch.no_grad():
        outputs = Auxiliary(*network())(X)
    if not isinstance(outputs, dict):
        raise UserError("evaluate() failed")
    return outputs["main"].square().mean().item()


@pytest.mark.parametrize(
    ("evaluate", "warnings"),
    [
        (with_new_statistics, 0),
        (lambda: measure(fine_tuned(network()).eval()), 0),
        (lambda: measure(Sampling(8, 8)), 0),
        (lambda: measure(network().train()), 1),
        (with_sampled_dropout, 1),
        (with_gradients_throughout, 1),
        (with_a_frozen_part, 0),
        (with_a_transformed_model, 0),
        (lambda: measure(Scaling(2.0)), 0),
        (with_other_outputs, 1),
    ],
    ids=[
        "statistics",
        "fine-tuning",
        "noise",
        "train()",
        "sampling",
        "gradients",
        "frozen",
        "func",
        "no hash",
        "outputs",
    ],
)
def test_other_evaluations_keep_their_results(evaluate, warnings, said):
    assert watched(evaluate) == [plain(evaluate)] * 3
    assert [WARNED in line for line in said] == [True] * warnings


def test_a_task_can_turn_the_correction_off(said):
    wanted = plain(lambda: measure(network()))
    assert watched(lambda: measure(network()), EvaluationMode(corrects=False)) == [wanted] * 3
    assert not said


@pytest.mark.parametrize("prepare", [lambda model: model, lambda model: fine_tuned(model).eval()])
def test_the_usual_evaluations_are_not_repeated(prepare):
    calls = []
    watched(lambda: calls.append(measure(prepare(network()))))
    assert len(calls) == 3


def test_other_threads_keep_training_mode():
    others = []

    def evaluate():
        other = threading.Thread(target=lambda: others.append(measure(nn.BatchNorm1d(8).train())))
        other.start()
        other.join()
        return measure(network())

    assert watched(evaluate) == [plain(lambda: measure(network().eval()))] * 3
    assert set(others) == {measure(nn.BatchNorm1d(8))}


def test_an_error_leaves_the_model_and_pytorch_as_they_were():
    model = network()
    train = nn.Module.train
    mode = EvaluationMode(corrects=True)
    watched(lambda: measure(model), mode)
    with pytest.raises(RuntimeError, match="shapes"):
        watched(torch.no_grad()(lambda: model(X.T)), mode)
    assert model.training
    assert nn.Module.train is train
    assert measure(model) != measure(model)


@pytest.mark.nightly
@pytest.mark.filterwarnings("ignore:Using `torch.compile")
def test_a_compiled_model_is_corrected():
    def make():
        return torch.compile(network(), backend="eager", fullgraph=True)

    assert watched(lambda: measure(make())) == [plain(lambda: measure(network().eval()))] * 3


def test_a_compiled_function_still_runs():
    model = network().eval()
    compiled = torch.compile(lambda x: model(x), backend="eager", fullgraph=True)
    assert watched(lambda: measure(compiled)) == [measure(model)] * 3

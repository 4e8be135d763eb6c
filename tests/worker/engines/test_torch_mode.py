"""An evaluation that forgets ``model.eval()`` is refused. One that fine-tunes first is not."""

import dataclasses
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from fluffle import UserError
from fluffle.worker.engines.arrays.torch_eval_mode import refusing_training_mode

torch = pytest.importorskip("torch")
nn = torch.nn

pytestmark = pytest.mark.extras
X = torch.linspace(-1, 3, 128).reshape(16, 8)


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


def network():
    return nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Dropout(0.5))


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


def watched(evaluate, has_statistics=True):
    with refusing_training_mode(has_statistics):
        return evaluate()


@pytest.mark.filterwarnings("ignore:Using `torch.compile")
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
        lambda: torch.compile(network(), backend="eager", fullgraph=True),
    ],
    ids=["layers", "functional", "recurrent", "attention", "pretrained part", "script", "compiled"],
)
def test_a_forgotten_eval_is_refused(make):
    for evaluate in (measure, lambda model: model(X).square().mean().item()):
        with pytest.raises(UserError, match=r"Call model\.eval\(\)"):
            watched(partial(evaluate, make()))
        model = make().eval()
        assert watched(partial(evaluate, model)) == pytest.approx(evaluate(model))


def test_a_careful_call_does_not_hide_a_forgotten_one():
    model = network()
    with pytest.raises(UserError, match="training mode"):
        watched(lambda: measure(model) + measure(fine_tuned(model).eval()))


@pytest.mark.parametrize(
    "evaluate",
    [
        lambda: measure(fine_tuned(network()).eval()),
        lambda: measure(Sampling(8, 8)),
        lambda: measure(Scaling(2.0)),
        lambda: torch.func.vmap(torch.func.jacrev(nn.Linear(8, 8)))(X).sum().item(),
    ],
    ids=["fine-tuning", "noise", "no hash", "func"],
)
def test_other_evaluations_keep_their_results(evaluate):
    torch.manual_seed(0)
    plain = evaluate()
    torch.manual_seed(0)
    assert watched(evaluate) == plain


def test_statistics_that_are_not_among_the_weights_may_come_from_the_batch():
    model = nn.BatchNorm1d(8)
    assert watched(lambda: measure(model), has_statistics=False) == measure(model)


def test_other_threads_may_train():
    with ThreadPoolExecutor() as threads:
        assert watched(lambda: threads.submit(measure, network()).result()) > 0

"""On PyTorch, micro batches give the model of whole batches, with the memory of small ones."""

import numpy as np
import pytest

import fluffle as fl

torch = pytest.importorskip("torch")
nn = torch.nn
F = nn.functional

pytestmark = [pytest.mark.filterwarnings("ignore:.* are also in dataset"), pytest.mark.extras]

RNG = np.random.default_rng(0)
X = RNG.normal(size=(46, 4)).astype(np.float32)
Y = RNG.integers(3, size=46)
#: Texts of 2 to 9 tokens. Every third has no answer, and so no target.
TEXTS = [(torch.tensor(RNG.integers(7, size=RNG.integers(2, 10))), i % 3) for i in range(46)]
#: Each client has 23 examples, so its last batch has 7.
KEYS = {"clients": 2, "versions": 2, "batch_size": 8, "optimizer": "sgd", "learning_rate": 0.1}
KEYS |= {"mode": "cohort", "strategy": "fedavg", "validation": 0.0, "every_updates": 0}
KEYS |= {"clock": "virtual", "slots": 1, "progress": False}


def network():
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3))


def plain(**members):
    return fl.torch_task(network, (X, Y), (X, Y), **members)


def by_class():
    return plain(loss=nn.CrossEntropyLoss(weight=torch.tensor([0.2, 1.0, 5.0])))


def padded(items):
    pad = nn.utils.rnn.pad_sequence
    targets = [text[1:] if kind else torch.full_like(text[1:], -100) for text, kind in items]
    return pad([text[:-1] for text, _ in items], True), pad(targets, True, -100)


def by_token(model, batch):
    return F.cross_entropy(model(batch[0]).flatten(0, 1), batch[1].flatten())


def by_own_count(model, batch):
    losses = F.cross_entropy(model(batch[0]).transpose(1, 2), batch[1], reduction="none")
    return losses.sum() / (batch[1] != -100).sum().clamp(min=1)


def texts(step):
    def model():
        return nn.Sequential(nn.Embedding(7, 5), nn.Linear(5, 7))

    def count(batch):
        return (batch[1] != -100).sum()

    return fl.torch_task(model, TEXTS, TEXTS, step=step, collate=padded, batch_weight=count)


def summed(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1], reduction="sum")


class Decayed(fl.Algorithm):
    def loss(self, model, batch, context):
        return 0.5 * context.task_loss(batch) + sum((w**2).sum() for w in context.weights)


CLIPPED = {"optimizer": "adamw", "optimizer_parameters": {"global_clipnorm": 0.1}}
PRIVATE = {"privacy.clip_norm": 0.1, "privacy.noise_multiplier": 0.1, "privacy.noise": "seeded"}
CASES = {
    "steps": (plain, {"steps": 4, "momentum": 0.9}),
    "class weights, clipping": (by_class, CLIPPED),
    "class weights, moon": (by_class, {"algorithm": "moon"}),
    "class weights, scaffold": (by_class, {"strategy": "scaffold", "control_option": "I"}),
    "tokens, fedprox": (lambda: texts(by_token), {"proximal_mu": 1.0}),
    "tokens, privacy": (lambda: texts(by_own_count), PRIVATE | {"weighting": "uniform"}),
    "tokens, own terms": (lambda: texts(by_token), {"algorithm": Decayed}),
    "a sum, own terms": (lambda: plain(step=summed, batch_weight="sum"), {"algorithm": Decayed}),
}


@pytest.mark.parametrize("case", CASES)
def test_the_model_is_that_of_whole_batches(case, tmp_path):
    task, keys = CASES[case]
    whole, *others = (
        fl.run(task=task(), out=tmp_path / str(micro), micro_batch_size=micro, **KEYS | keys)
        for micro in (None, 3, 1)
    )
    for run in others:
        for name, weight in run.weights().items():
            np.testing.assert_allclose(weight, whole.weights()[name], atol=2e-5)
            assert not np.allclose(weight, run.weights(0)[name], atol=1e-3)
        if "algorithm" not in keys:
            losses = (one.history["train_loss"].dropna() for one in (run, whole))
            np.testing.assert_allclose(*losses, rtol=1e-4)


def test_only_the_activations_of_one_micro_batch_are_alive(tmp_path):
    alive = peak = 0

    class Activation:
        def __init__(self, tensor):
            nonlocal alive, peak
            self.tensor = tensor.detach()
            self.bytes = 0 if tensor._base is not None else tensor.nbytes  # a weight, transposed
            alive += self.bytes
            peak = max(peak, alive)

        def __del__(self):
            nonlocal alive
            alive -= self.bytes

    def step(model, batch):
        with torch.autograd.graph.saved_tensors_hooks(Activation, lambda one: one.tensor):
            return F.cross_entropy(model(batch[0] + 0), batch[1] + 0)

    peaks = {}
    for whole, micro in ((2, None), (16, 2), (16, None)):
        peak = before = alive
        keys = KEYS | {"batch_size": whole, "micro_batch_size": micro}
        fl.run(task=plain(step=step), out=tmp_path / f"{whole}-{micro}", **keys)
        peaks[whole, micro] = peak - before
    assert 0 < peaks[16, 2] <= peaks[2, None] < peaks[16, None] / 6


def test_the_key_of_keras_names_the_key_that_works(tmp_path):
    options = {"gradient_accumulation_steps": 4}
    with pytest.raises(fl.UserError, match=r"training\.micro_batch_size"):
        fl.run(task=plain(), out=tmp_path, optimizer_parameters=options, **KEYS)

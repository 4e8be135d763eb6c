"""A ``TorchTask`` takes data, losses and weights in the forms that users of PyTorch have."""

import gc
import pickle
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402
from torch.utils.data import Dataset, Subset, TensorDataset, random_split  # noqa: E402

import fluffle as fl  # noqa: E402
from fluffle.results.export import export  # noqa: E402
from fluffle.schemas.tensors import tensors_sha256  # noqa: E402
from fluffle.worker.tasks.task import examples_of  # noqa: E402
from fluffle.worker.tasks.torch.task import loaded_part  # noqa: E402
from fluffle.worker.training.interface import Job  # noqa: E402
from tests.worker.engines.torch_tasks import cnn, pictures, trainer_of  # noqa: E402

pytestmark = pytest.mark.extras

X, Y = DATA = pictures(120)
TEST = pictures(60, seed=1)
QUICK = {"clock": "virtual", "slots": 1, "progress": False, "learning_rate": 0.02}


class Items(Dataset):
    """Like a data set of torchvision. ``form`` makes an item from a picture and its label."""

    def __init__(self, form: Any = lambda x, y: (x, y), targets: Any = None) -> None:
        self.form = form
        self.targets = targets
        self.reads = 0

    def __len__(self) -> int:
        return len(Y)

    def __getitem__(self, place: int) -> Any:
        self.reads += 1
        return self.form(X[place], int(Y[place]))


def turn_of(task: type, **settings: Any) -> tuple[str, dict[str, float]]:
    trainer = trainer_of(task, partition="dirichlet", **settings)
    trained = trainer.train(trainer.initial(), Job("1", 1))
    return tensors_sha256(trained.tensors), trained.metrics


def own_step(model: Any, batch: Any) -> Any:
    logits = model(batch["image"])
    return nn.functional.cross_entropy(logits, batch["labels"]), logits


FORMS: dict[str, tuple[Any, dict[str, Any]]] = {
    "float64 and int32": ((X.double().numpy(), Y.int().numpy()), {}),
    "a column of labels": ((X, Y[:, None]), {}),
    "TensorDataset": (TensorDataset(X, Y), {}),
    "Dataset": (Items(), {}),
    "a wrong list of labels": (Items(targets=(Y + 1).tolist()), {}),
    "Subset": (Subset(Items(targets=Y), range(120)), {}),
    "dicts": (Items(lambda x, y: {"image": x, "label": y}), {}),
    "a step": (Items(lambda x, y: {"image": x, "labels": y, "id": "a"}), {"step": own_step}),
    "collate": (
        Items(lambda x, y: (x.tolist(), y)),
        {"collate": lambda items: [torch.tensor(part) for part in zip(*items, strict=True)]},
    ),
    "preprocess": ((X * 2, Y), {"preprocess": lambda x: x / 2}),
    "ClientData": (fl.ClientData(X.numpy(), Y.numpy()), {}),
    "a loss": (DATA, {"loss": nn.CrossEntropyLoss(reduction="none")}),
}


@pytest.mark.parametrize("form", FORMS)
def test_every_form_of_the_same_data_gives_the_same_turn(form: str) -> None:
    data, arguments = FORMS[form]
    weights, metrics = turn_of(fl.torch_task(cnn, data, data, **arguments))
    expected_weights, expected_metrics = turn_of(fl.torch_task(cnn, DATA, TEST))
    assert weights == expected_weights
    assert metrics == pytest.approx(expected_metrics)


def test_a_list_of_labels_saves_reading_every_item() -> None:
    items = Items(targets=Y.tolist())
    task = trainer_of(fl.torch_task(cnn, items, TEST), batch_size=3).task
    assert examples_of(task, "dataset").y.tolist() == Y.tolist()
    assert items.reads < len(X) / 2


def test_a_random_split_is_the_same_in_every_process() -> None:
    class Split(fl.TorchTask):
        def model(self) -> Any:
            return cnn()

        def dataset(self) -> Any:
            return random_split(Items(), [80, 40])[0]

        def test(self) -> Any:
            return random_split(Items(), [80, 40])[1]

    task = trainer_of(Split).task
    places = [loaded_part(task, part).items.indices for part in ("dataset", "test")]
    assert sorted(places[0] + places[1]) == [*range(120)]


def test_a_data_set_of_hugging_face_gives_the_same_turn() -> None:
    datasets = pytest.importorskip("datasets")
    data = datasets.Dataset.from_dict({"image": X.tolist(), "label": Y.tolist()})
    assert turn_of(fl.torch_task(cnn, data, data)) == turn_of(fl.torch_task(cnn, DATA, TEST))


@pytest.mark.parametrize(
    "own", [lambda part: Subset(Items(), part), lambda part: (X[part], Y[part])]
)
def test_each_client_may_have_its_own_data(own: Any, tmp_path: Path) -> None:
    train = {"a": own([*range(50)]), "empty": own([]), "b": own([*range(50, 80)])}
    test = {"b": own([*range(80, 100)]), "a": own([*range(100, 120)])}
    settings = {"versions": 4, "validation": 0.0, "by_client": True, **QUICK}
    run = fl.run(task=fl.torch_task(cnn, train, test), out=tmp_path, **settings)
    assert {*zip(run.updates.client, run.updates.examples, strict=True)} == {("0", 50), ("1", 30)}
    right = (run.model(X).argmax(1) == Y).float()
    worst = min(right[80:100].mean(), right[100:].mean())
    assert run.summary["by_client"]["accuracy_worst"] == pytest.approx(worst.item())


class TwoInputs(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(36, 1)

    def forward(self, picture: Any, sign: Any) -> Any:
        return self.layer(picture.flatten(1)) * sign[:, None]


@pytest.mark.parametrize("loss", [nn.BCEWithLogitsLoss(), nn.functional.mse_loss])
def test_one_output_is_compared_with_its_own_target(loss: Any) -> None:
    data = {"sign": torch.ones(120), "picture": X}, Y % 2

    class Own(fl.TorchTask):
        def model(self) -> Any:
            return TwoInputs()

        def dataset(self) -> Any:
            return data

        def test(self) -> Any:
            return data

    Own.loss = loss
    trainer = trainer_of(Own)
    metrics, _ = trainer.evaluate(trainer.initial())
    outputs = trainer.model(**data[0])[:, 0]
    expected = {"loss": loss(outputs, data[1].float()).item()}
    if isinstance(loss, nn.BCEWithLogitsLoss):
        expected["accuracy"] = ((outputs > 0) == data[1]).float().mean().item()
    assert metrics == pytest.approx(expected)


def test_own_metrics_replace_the_accuracy() -> None:
    metrics = {"zeros": lambda outputs, y: (y == 0).float().mean()}
    trainer = trainer_of(fl.torch_task(cnn, DATA, TEST, metrics=metrics), batch_size=7)
    found, _ = trainer.evaluate(trainer.initial())
    assert {*found} == {"loss", "zeros"}
    assert found["zeros"] == pytest.approx((TEST[1] == 0).float().mean().item())


class Teacher(nn.Linear):
    def forward(self, x: Any) -> Any:
        self.bias.requires_grad_(False).data += 1
        return super().forward(x.flatten(1))


class Centred(nn.Linear):
    """Takes its bias from the first batch."""

    def __init__(self) -> None:
        super().__init__(36, 4)
        self.ready = False

    def forward(self, x: Any) -> Any:
        if not self.ready:
            self.bias.data -= x.mean()
            self.ready = True
        return super().forward(x.flatten(1))


class WithExtra(nn.Linear):
    def get_extra_state(self) -> Any:
        return {"epoch": 1}


def teacher() -> Any:
    model = Teacher(36, 4)
    model.bias.requires_grad_(False)
    return model


def flat(outputs: int, *more: Any) -> Any:
    return nn.Sequential(nn.Flatten(), nn.Linear(36, outputs), *more)


def masked() -> Any:
    model = flat(4)
    model[1].weight.register_hook(torch.zeros_like)
    return model


def transposed() -> Any:
    model = flat(4, nn.Linear(4, 36), nn.Linear(36, 4))
    model[2].weight = nn.Parameter(model[1].weight.t())
    return model


SHARED = cnn()
MISTAKES: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "Choose one": ({"train": {"train": Items(), "test": Items()}}, {}),
    "120 examples in x, but 5": ({"train": (X, Y[:5])}, {}),
    "has text or objects": ({"train": (np.array(["a"] * 120), Y)}, {}),
    "have no target": ({"train": Items(lambda x, y: x)}, {}),
    "label 3, but the model has 3 outputs": ({"model": flat(3)}, {}),
    "has one output": ({"model": flat(1)}, {}),
    r"does not accept a batch of x float32\[32, 1, 6, 6\]": ({"model": nn.Linear(5, 4)}, {}),
    "returns the same weight 0.weight": ({"model": lambda: SHARED}, {}),
    "changes its frozen parameter bias": ({"model": teacher}, {}),
    "sets bias and the attribute ready": ({"model": Centred}, {}),
    "1.weight would lose its hook": ({"model": masked()}, {}),
    "2.weight would lose its shared memory": ({"model": transposed()}, {}),
    "comes from another model": ({"step": lambda model, batch: SHARED(batch[0]).mean()}, {}),
    "collate has no effect": ({"collate": list}, {}),
    "has _extra_state": ({"model": WithExtra(36, 4)}, {}),
    "weight cannot be sent": ({"model": nn.Linear(6, 4, dtype=torch.cfloat)}, {}),
    "no trainable weights": ({"model": cnn().requires_grad_(False)}, {}),
    "must be a function or an object": ({"loss": nn.MSELoss}, {}),
    "loss has no effect": ({"loss": nn.MSELoss(), "step": own_step}, {}),
    "does not depend on a trainable": ({"loss": lambda outputs, y: outputs.detach().mean()}, {}),
    "metrics must have names": ({"metrics": [0.5]}, {}),
    r"test_torch_task.py, line \d+: ZeroDivisionError": ({"augment": lambda x: 1 / 0}, {}),
    "another optimizer of torch.optim": ({}, {"optimizer": "lion"}),
    "beta_1: did you mean betas": ({}, {"optimizer_parameters": {"beta_1": 0.5}}),
    "no weight has 'norm'": ({}, {"optimizer_parameters": {"no_decay": ["norm"]}}),
    "does not match any .* 0.weight": ({}, {"keep": ["head/*"]}),
    "is a TorchTask.* Remove training.engine": ({}, {"engine": "jax"}),
    "Remove partition.noise": ({"train": Items()}, {"partition.noise": 0.1}),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_a_mistake_is_named_before_the_run(message: str) -> None:
    arguments, settings = MISTAKES[message]
    task = fl.torch_task(**{"model": cnn, "train": DATA, "test": TEST} | arguments)
    with pytest.raises(fl.UserError, match=message):
        trainer_of(task, **settings)


def test_items_without_one_label_can_be_dealt_only_at_random() -> None:
    def step(model: Any, batch: Any) -> Any:
        return (model(batch["image"]) - batch["labels"]).square().mean()

    items = Items(lambda x, y: {"image": x, "labels": x.flatten()[:4]})
    task = fl.torch_task(cnn, items, items, step=step)
    trainer = trainer_of(task, partition="iid")
    assert [*trainer.train(trainer.initial(), Job("0", 1)).metrics] == ["loss"]
    with pytest.raises(fl.UserError, match="label"):
        trainer_of(task, partition="dirichlet")


def test_a_class_that_only_the_test_examples_have_gets_a_warning(said: list[str]) -> None:
    trainer_of(fl.torch_task(cnn, (X[Y < 3], Y[Y < 3]), (X + 1, Y)))
    assert any("test() has examples with the label 3" in line for line in said)


def normalised() -> Any:
    frozen = nn.Linear(36, 16).requires_grad_(False)
    return nn.Sequential(nn.Flatten(), frozen, nn.LayerNorm(16), nn.Linear(16, 4))


@pytest.mark.parametrize(
    "settings",
    [
        {"privacy": {"clip_norm": 1.0, "noise_multiplier": 0.01}},
        {"secure_aggregation": {"max_value": 10.0}, "norm_factor": 0},
        {"update": [{"kind": "top_k", "share": 0.5}], "engine": "auto"},
    ],
)
def test_privacy_secure_aggregation_and_compression_work(settings: Any, tmp_path: Path) -> None:
    task = fl.torch_task(normalised, DATA, TEST)
    run = fl.run(task=task, out=tmp_path, clients=3, quorum=3, versions=25, **QUICK, **settings)
    assert run.accuracy > 0.75


def test_a_softmax_before_the_cross_entropy_gets_a_warning(said: list[str]) -> None:
    trainer_of(fl.torch_task(flat(4, nn.Softmax(1)), DATA, TEST))
    assert any("Remove the softmax" in line for line in said)


def test_a_run_begins_with_a_state_dict_and_writes_one(tmp_path: Path, said: list[str]) -> None:
    from safetensors.torch import load_file

    task = fl.torch_task(cnn, DATA, TEST)
    threads = torch.get_num_threads()
    first = fl.run(task=task, out=tmp_path / "first", clients=3, versions=8, **QUICK)
    assert torch.get_num_threads() == threads
    assert first.accuracy > 0.9
    assert not first.model.training
    assert (first.folder / "confusion.json").exists()
    saved = load_file(first.folder / "model.safetensors")
    torch.testing.assert_close(saved, first.model.state_dict())
    exported = export(first.folder, "safetensors", "last", tmp_path / "exported.safetensors")
    assert exported.read_bytes() == (first.folder / "model.safetensors").read_bytes()
    with pytest.raises(fl.UserError, match="Use --format safetensors"):
        export(first.folder, "keras", "last", None)

    torch.save({"epoch": 3, "state_dict": saved}, tmp_path / "checkpoint.pt")
    for number, initial in enumerate(
        [exported, tmp_path / "checkpoint.pt", saved, first.weights()]
    ):
        out = tmp_path / str(number)
        run = fl.run(task=task, out=out, initial=initial, clients=3, versions=1, **QUICK)
        assert tensors_sha256(run.weights(0)) == tensors_sha256(first.weights())

    other_head = saved | {"5.weight": torch.zeros(9, 64)}
    fl.run(task=task, out=tmp_path / "head", initial=other_head, clients=3, versions=1, **QUICK)
    assert any("5.weight: the task's weight is used" in line for line in said)
    torch.save(first.model, tmp_path / "pickled.pt")
    with pytest.raises(fl.UserError, match="cannot read a state_dict"):
        fl.run(task=task, out=tmp_path / "no", initial=tmp_path / "pickled.pt", clients=3, **QUICK)


def test_a_mask_may_have_the_smallest_number(tmp_path: Path) -> None:
    model = cnn()
    model.register_buffer("mask", torch.full((2,), torch.finfo(torch.float32).min))
    run = fl.run(
        task=fl.torch_task(model, DATA, TEST), out=tmp_path, clients=3, versions=2, **QUICK
    )
    assert torch.equal(run.model.mask, model.mask)
    assert not torch.equal(run.model[0].weight, model[0].weight)


def test_clients_and_test_examples_number_their_classes_alike() -> None:
    def named(*classes: str) -> fl.ClientData:
        return fl.ClientData(X[:6].numpy(), np.arange(6) % len(classes), classes=classes)

    train = {"north": named("ant", "bee", "cat"), "south": named("ant", "bee")}
    trainer = trainer_of(fl.torch_task(cnn, train, named("bee", "cat")))
    assert examples_of(trainer.task, "test").y.tolist() == [1, 2] * 3
    with pytest.raises(fl.UserError, match="south numbers its classes as bee, cat"):
        trainer_of(fl.torch_task(cnn, train | {"south": named("bee", "cat")}, TEST))


def test_clients_and_test_examples_have_their_columns_in_one_order() -> None:
    def table(*columns: str) -> fl.ClientData:
        values = {"age": 1.0, "pulse": 2.0, "weight": 3.0}
        x = np.array([[values[name] for name in columns]] * 6)
        return fl.ClientData(x, np.arange(6) % 2, columns=columns)

    train = {"north": table("age", "pulse"), "south": table("pulse", "age")}
    task = trainer_of(fl.torch_task(nn.Linear(2, 2), train, table("pulse", "age"))).task
    assert examples_of(task, "dataset").x.tolist() == [[1, 2]] * 12
    assert examples_of(task, "test").x.tolist() == [[1, 2]] * 6
    train["south"] = table("age", "weight")
    with pytest.raises(fl.UserError, match="south'] has the column weight and lacks the column"):
        trainer_of(fl.torch_task(nn.Linear(2, 2), train, table("age", "pulse")))


def test_the_log_names_pytorch_for_a_task_in_a_file(tmp_path: Path, said: list[str]) -> None:
    (tmp_path / "mine.py").write_text(
        "import fluffle as fl\n"
        "from tests.worker.engines.torch_tasks import cnn, pictures\n"
        "Mine = fl.torch_task(cnn, pictures(30), pictures(9, seed=1))\n"
    )
    keys = {"clients": 3, "versions": 1, "engine": "auto", **QUICK}
    fl.run(task="mine.py:Mine", code=tmp_path, out=tmp_path / "run", **keys)
    assert "training.engine = 'auto': torch (the task is a TorchTask)" in said


def test_a_step_gets_a_mask_as_truth_values() -> None:
    def step(model: Any, batch: Any) -> Any:
        x, y, mask = batch
        assert mask.dtype == torch.bool
        return nn.functional.cross_entropy(model(x)[mask], y[mask])

    items = Items(lambda x, y: (x, y, torch.tensor(True)))
    trainer = trainer_of(fl.torch_task(cnn, items, items, step=step))
    assert trainer.train(trainer.initial(), Job("0", 1)).metrics["loss"] > 0


class Outputs(NamedTuple):
    logits: Any
    aux_logits: Any


class TwoHeads(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.main = flat(4)
        self.aux = flat(4)

    def forward(self, x: Any) -> Outputs:
        return Outputs(self.main(x), self.aux(x))


def both_heads(outputs: Outputs, y: Any) -> Any:
    return nn.functional.cross_entropy(outputs.logits + outputs.aux_logits, y)


@pytest.mark.parametrize("loss", [None, both_heads])
def test_an_own_loss_gets_all_outputs(loss: Any) -> None:
    trainer = trainer_of(fl.torch_task(TwoHeads, DATA, TEST, loss=loss))
    base = trainer.initial()
    trained = trainer.train(base, Job("0", 1)).tensors
    moved = {name.split("/")[1][:3] for name in base if (trained[name] != base[name]).any()}
    assert moved == ({"mai", "aux"} if loss else {"mai"})


def test_a_generator_that_no_seed_reaches_gets_a_warning(said: list[str]) -> None:
    rng = np.random.default_rng(0)
    trainer_of(fl.torch_task(cnn, DATA, TEST, augment=lambda x: x + torch.rand(())))
    assert not any("generator of their own" in line for line in said)
    trainer_of(fl.torch_task(cnn, DATA, TEST, augment=lambda x: x + rng.random()))
    assert any("generator of their own" in line for line in said)


@pytest.mark.parametrize(
    "settings", [{}, {"optimizer": "sgd", "optimizer_parameters": {"clipvalue": 0.01}}]
)
def test_sparse_gradients_train_as_dense_ones(settings: Any) -> None:
    words = torch.stack([Y, Y + 4], 1), Y

    def trained(sparse: bool) -> Any:
        task = fl.torch_task(lambda: nn.EmbeddingBag(8, 4, sparse=sparse), words, words)
        trainer = trainer_of(task, **settings)
        return trainer.train(trainer.initial(), Job("0", 1)).tensors["trainable/weight"]

    np.testing.assert_allclose(trained(True), trained(False), atol=1e-6)


def test_a_run_notices_another_layer_or_loss(tmp_path: Path) -> None:
    def run(activation: Any, smoothing: float = 0.0) -> fl.Run:
        loss = nn.CrossEntropyLoss(label_smoothing=smoothing)
        task = fl.torch_task(flat(4, activation), DATA, TEST, loss=loss)
        where = {"clock": "virtual", "slots": 1, "out": tmp_path / "run", "progress": False}
        return fl.run(task=task, clients=2, versions=1, **where)

    assert run(nn.ReLU()).loss == run(nn.ReLU()).loss
    for changes in ((nn.Tanh(),), (nn.ReLU(), 0.1)):
        with pytest.raises(fl.UserError, match=r"accept.changes"):
            run(*changes)


class Scaled(nn.Module):
    """Like an adapter, whose text does not show its scale."""

    def __init__(self, scale: float) -> None:
        super().__init__()
        self.scaling = {"default": scale}

    def forward(self, x: Any) -> Any:
        self.batch_size = len(x)
        return x * self.scaling["default"]


def test_each_run_keeps_its_own_model(tmp_path: Path) -> None:
    def run(scale: float, folder: str) -> fl.Run:
        task = fl.torch_task(flat(4, Scaled(scale)), DATA, TEST)
        return fl.run(task=task, clients=2, versions=4, out=tmp_path / folder, **QUICK)

    runs = [run(1.0, "first"), run(-1.0, "second")]
    for one in runs:
        right = one.model(TEST[0]).argmax(1) == TEST[1]
        assert right.float().mean() == pytest.approx(one.accuracy)
        assert one.accuracy > 0.8
    assert pickle.loads(pickle.dumps(runs[0])).id == runs[0].id
    assert torch.equal(fl.load(tmp_path / "first").model(TEST[0]), runs[0].model(TEST[0]))
    del runs[0]
    gc.collect()
    with pytest.raises(fl.UserError, match="The task was defined again"):
        _ = fl.load(tmp_path / "first").model
    with pytest.raises(fl.UserError, match=r"accept.changes"):
        run(-1.0, "first")


def test_a_later_task_with_the_same_text_is_not_used_silently(tmp_path: Path) -> None:
    def task(scale: float) -> Any:
        return fl.torch_task(lambda: flat(4, Scaled(scale)), DATA, TEST)

    fl.run(task=task(1.0), clients=2, versions=1, out=tmp_path, **QUICK)
    fl.one_turn(task=task(-1.0), clients=2)
    gc.collect()
    with pytest.raises(fl.UserError, match="The task was defined again"):
        _ = fl.load(tmp_path).model


def test_a_prediction_changes_no_task_but_a_text_in_its_loss_does(tmp_path: Path) -> None:
    class Own(nn.CrossEntropyLoss):
        def __init__(self, mode: str) -> None:
            super().__init__()
            self.mode = mode

    def run(mode: str) -> fl.Run:
        task = fl.torch_task(model, DATA, TEST, loss=Own(mode))
        return fl.run(task=task, clients=2, versions=1, out=tmp_path / "run", **QUICK)

    model = flat(4, Scaled(1.0))
    first = run("a")
    model(X[:5])
    assert run("a").id == first.id
    with pytest.raises(fl.UserError, match=r"accept.changes"):
        run("b")


def test_owners_are_one_for_each_example_and_need_their_partition() -> None:
    with pytest.raises(fl.UserError, match="one value for each training example"):
        fl.torch_task(cnn, DATA, TEST, owners="client")
    with pytest.warns(UserWarning, match="owners= has no effect"):
        trainer_of(fl.torch_task(cnn, DATA, TEST, owners=np.arange(120) % 2))


def test_a_simulation_trains_a_model_that_cannot_be_sent(tmp_path: Path, said: list[str]) -> None:
    model = flat(4)
    nn.utils.parametrizations.weight_norm(model[1])
    run = fl.run(
        task=fl.torch_task(model, DATA, TEST), clients=2, versions=8, learning_rate=0.05,
        clock="virtual", slots=2, out=tmp_path / "run", progress=False,
    )  # fmt: skip
    assert run.accuracy > 0.8
    assert any("one after the other" in line for line in said)


@pytest.mark.parametrize("uses_loss", [True, False])
def test_a_step_may_reach_the_loss_through_a_method(uses_loss: bool, said: list[str]) -> None:
    class Helped(fl.TorchTask):
        loss = nn.CrossEntropyLoss()

        def model(self) -> Any:
            return cnn()

        def dataset(self) -> Any:
            return DATA

        def test(self) -> Any:
            return TEST

        def error(self, outputs: Any, y: Any) -> Any:
            return (self.loss if uses_loss else nn.functional.cross_entropy)(outputs, y)

        def step(self, model: Any, batch: Any) -> Any:
            return self.error(model(batch[0]), batch[1])

    trainer = trainer_of(Helped)
    assert trainer.train(trainer.initial(), Job("0", 1)).metrics["loss"] > 0
    assert trainer.task.loss is Helped.loss
    assert any("without self.loss" in line for line in said) != uses_loss

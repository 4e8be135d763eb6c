"""Draws a PyTorch program: its items, targets, outputs, loss, metrics, ``collate`` and ``step``.

Each program is correct in a plain loop over a ``DataLoader``, unless it has a ``cause``.
"""

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
from lightning import LightningModule
from torch import nn
from torch.nn import functional as F
from torch.utils.data import (
    DataLoader,
    Dataset,
    TensorDataset,
    WeightedRandomSampler,
    default_collate,
)
from torchmetrics import Metric

import fluffle as fl

TRAIN, TEST, INPUTS, CLASSES, LENGTH = 23, 19, 5, 3, 4
WEIGHTS = torch.tensor([3.0, 1.0, 0.2])

Function = Callable[[Any, Any], Any]


class Loss(NamedTuple):
    function: Function
    sums: bool = False
    #: For PyTorch's own losses: gives the targets the form that a plain loop would have to.
    fit: Function | None = None
    #: Returns what the loss of these targets divides by, unless that is the number of examples.
    divisor: Any = None


class Problem(NamedTuple):
    """What is learnt: the shape of one example's outputs, its targets, and what compares them."""

    outputs: tuple[int, ...]
    targets: Callable[[int], torch.Tensor]
    dtypes: tuple[torch.dtype, ...]
    losses: dict[str, Loss]
    #: A mean over the examples.
    metric: Function


def _as_classes(outputs: Any, y: Any) -> Any:
    return y.long()


def _as_outputs(outputs: Any, y: Any) -> Any:
    return y.view(outputs.shape).float()


def _tokens(count: int, ignored: int) -> torch.Tensor:
    lengths = torch.randint(1, LENGTH + 1, (count, 1))
    tokens = torch.randint(1, CLASSES, (count, LENGTH))
    return tokens.masked_fill(torch.arange(LENGTH) >= lengths, ignored)


def _focal(outputs: Any, y: Any) -> Any:
    right = outputs.log_softmax(1).gather(1, y.long()[:, None])
    return -((1 - right.exp()) ** 2 * right).mean()


def _masked(outputs: Any, y: Any) -> Any:
    each = F.cross_entropy(outputs, y.long().clamp(min=0), reduction="none")
    return (each * (y >= 0)).sum() / (y >= 0).sum().clamp(min=1)


def _weighed(y: Any) -> Any:
    return WEIGHTS.to(y.device)[y.long()].sum()


def _counted(y: Any) -> Any:
    return (y >= 0).sum()


MASKED_MEANS = {
    "shares": lambda each, mask: (each * mask / mask.sum()).sum(),
    "scaled mask": lambda each, mask: (each * (mask / mask.mean())).mean(),
    "two means": lambda each, mask: (each * mask).mean() / mask.mean(),
    "reciprocal": lambda each, mask: (each * mask).sum() * (1 / mask.sum()),
    "nanmean": lambda each, mask: torch.where(mask > 0, each, torch.nan).nanmean(),
}


def _spelled(mean: Function) -> Loss:
    def loss(outputs: Any, y: Any) -> Any:
        return mean(F.cross_entropy(outputs, y.long(), reduction="none"), (y >= 0).float())

    return Loss(loss, divisor=_counted)


def _dice(outputs: Any, y: Any) -> Any:
    found = outputs.sigmoid()[:, 0]
    return (1 - (2 * (found * y).sum((1, 2)) + 1) / ((found + y).sum((1, 2)) + 1)).mean()


def _of_known(outputs: Any, y: Any) -> Any:
    return (outputs[~y.isnan()] - y[~y.isnan()]).abs().mean()


def _with_gaps(count: int) -> torch.Tensor:
    is_missing = (torch.rand(count, LENGTH) < 0.5) & (torch.arange(LENGTH) > 0)
    return torch.randn(count, LENGTH).masked_fill(is_missing, torch.nan)


def _right(outputs: Any, y: Any) -> Any:
    return (outputs.argmax(1) == y).float().mean()


def _right_sign(outputs: Any, y: Any) -> Any:
    return ((outputs.squeeze(1) > 0) == y).float().mean()


_WHOLE = (torch.int64, torch.int32)
_REAL = (torch.float32, torch.float64)
PROBLEMS = {
    "classes": Problem(
        (CLASSES,),
        lambda count: torch.randperm(count) % CLASSES,
        (*_WHOLE, torch.uint8, torch.float64),
        {
            "CrossEntropyLoss": Loss(nn.CrossEntropyLoss(), fit=_as_classes),
            "weights": Loss(nn.CrossEntropyLoss(WEIGHTS), fit=_as_classes, divisor=_weighed),
            "PyTorch's sum": Loss(nn.CrossEntropyLoss(reduction="sum"), True, _as_classes),
            "own weights": Loss(
                lambda o, y: F.cross_entropy(o, y.long(), WEIGHTS.to(o.device)), divisor=_weighed
            ),
            "own sum": Loss(lambda o, y: F.cross_entropy(o, y.long(), reduction="sum"), True),
            "focal": Loss(_focal),
        },
        _right,
    ),
    "tokens": Problem(
        (CLASSES, LENGTH),
        lambda count: _tokens(count, -100),
        _WHOLE,
        {
            "CrossEntropyLoss": Loss(nn.CrossEntropyLoss(), fit=_as_classes, divisor=_counted),
            "flat": Loss(
                lambda o, y: F.cross_entropy(o.mT.flatten(0, 1), y.long().flatten()),
                divisor=_counted,
            ),
            "masked": Loss(_masked, divisor=_counted),
            **{name: _spelled(mean) for name, mean in MASKED_MEANS.items()},
        },
        _right,
    ),
    "padded with 0": Problem(
        (CLASSES, LENGTH),
        lambda count: _tokens(count, 0),
        _WHOLE,
        {
            "own": Loss(
                lambda o, y: 2 * F.nll_loss(o.log_softmax(1), y.long(), ignore_index=0),
                divisor=torch.count_nonzero,
            )
        },
        _right,
    ),
    "yes or no": Problem(
        (1,),
        lambda count: torch.randperm(count) % 2,
        (torch.int64, torch.bool, torch.float32),
        {
            "BCEWithLogitsLoss": Loss(nn.BCEWithLogitsLoss(), fit=_as_outputs),
            "squeezes": Loss(lambda o, y: F.binary_cross_entropy_with_logits(o[:, 0], y.float())),
            "hinge": Loss(lambda o, y: (1 - o.squeeze(1) * (2.0 * y - 1)).relu().mean()),
        },
        _right_sign,
    ),
    "a number": Problem(
        (1,),
        torch.randn,
        _REAL,
        {
            "MSELoss": Loss(nn.MSELoss(), fit=_as_outputs),
            "huber_loss": Loss(F.huber_loss, fit=_as_outputs),
            "squeezes": Loss(lambda outputs, y: (outputs.squeeze(1) - y).square().mean()),
            "unsqueezes": Loss(lambda outputs, y: (outputs - y[:, None]).abs().mean()),
            "own sum": Loss(lambda outputs, y: (outputs[:, 0] - y).abs().sum() / 10, True),
        },
        lambda outputs, y: (outputs.squeeze(1) - y).abs().mean(),
    ),
    "numbers with gaps": Problem(
        (LENGTH,),
        _with_gaps,
        _REAL,
        {"known": Loss(_of_known, divisor=lambda y: y.isfinite().sum())},
        lambda outputs, y: (outputs[:, 0] - y[:, 0]).abs().mean(),
    ),
    "masks": Problem(
        (1, 2, 3),
        lambda count: torch.rand(count, 2, 3) < 0.4,
        (torch.bool, torch.uint8, torch.float32),
        {"BCEWithLogitsLoss": Loss(nn.BCEWithLogitsLoss(), fit=_as_outputs), "dice": Loss(_dice)},
        _right_sign,
    ),
    # The labels are classes, and there are as many outputs, but the loss does not use them.
    "no use of labels": Problem(
        (CLASSES,),
        lambda count: torch.randperm(count) % CLASSES,
        _WHOLE,
        {"mean of sums": Loss(lambda outputs, y: (outputs - 1).square().mean(0).sum())},
        lambda outputs, y: outputs.abs().mean(),
    ),
}


class Named(NamedTuple):
    values: Any
    answer: Any


class Graph(SimpleNamespace):
    def to(self, device: Any) -> Graph:
        return Graph(**{name: value.to(device) for name, value in vars(self).items()})


class Item(NamedTuple):
    make: Callable[[Any, Any, int], Any]
    #: Returns the inputs and the targets of an item or a batch.
    parts: Callable[[Any], Any]
    label: int | str | None = None


ITEMS = {
    "pairs": Item(lambda x, y, i: (x, y), tuple),
    "with an index": Item(lambda x, y, i: (x, y, i), lambda one: one[:2], 1),
    "label first": Item(lambda x, y, i: (y, x), lambda one: one[::-1], 0),
    "named tuples": Item(lambda x, y, i: Named(x, y), lambda one: (one.values, one.answer)),
    "dicts": Item(lambda x, y, i: {"label": y, "x": x}, lambda one: (one["x"], one["label"])),
    "dicts with a text": Item(
        lambda x, y, i: {"x": x, "text": str(i), "mask": y},
        lambda one: (one["x"], one["mask"]),
        "mask",
    ),
    "graphs": Item(lambda x, y, i: Graph(x=x, y=y), lambda one: (one.x, one.y), "y"),
}


class Items(Dataset):
    def __init__(self, items: list[Any]) -> None:
        self.items = items

    def __len__(self) -> int:
        return len(self.items)

    def __getitem__(self, place: int) -> Any:
        return self.items[place]


class Model(nn.Module):
    def __init__(self, shape: tuple[int, ...], dropout: float) -> None:
        super().__init__()
        last = nn.Linear(6, torch.Size(shape).numel())
        hidden = (nn.Linear(INPUTS, 6), nn.Tanh(), nn.Dropout(dropout))
        self.layers = nn.Sequential(*hidden, last, nn.Unflatten(1, shape))
        self.route: Any = None

    def forward(self, x: Any) -> Any:
        return (self.route or self.layers)(x.x if isinstance(x, Graph) else x)


#: Ways in which a model's own functions hold its layers.
ROUTES: dict[str, Callable[[Any], Any]] = {
    "none": lambda model: None,
    "lambda": lambda model: lambda x: model.layers(x),
    "default": lambda model: lambda x, layers=model.layers: layers(x),
    "partial": lambda model: partial(lambda layer, x: model.layers[1:](layer(x)), model.layers[0]),
}
#: Ways in which a loss holds the weights of the script's model.
PENALTIES: dict[str, Callable[[Any], Callable[[], Any]]] = {
    "model": lambda model: lambda: sum(one.square().sum() for one in model.parameters()),
    "layer": lambda model: partial(lambda layer: layer.weight.square().sum(), model.layers[0]),
    "list": lambda model: partial(
        lambda each: sum(map(torch.norm, each)), [*model.parameters()][::2]
    ),
}


def shown(value: Any) -> Any:
    """Returns the types, dtypes and shapes in a value."""
    if isinstance(value, torch.Tensor):
        return value.dtype, value.shape
    if isinstance(value, nn.Module):  # a LightningModule gets a subclass with the same name
        return type(value).__name__
    if isinstance(value, Mapping | Graph):
        entries = value if isinstance(value, Mapping) else vars(value)
        return type(value), [(key, shown(one)) for key, one in entries.items()]
    return (type(value), [*map(shown, value)]) if isinstance(value, list | tuple) else type(value)


@dataclass
class Program:
    #: What was drawn, by kind.
    choices: dict[str, Any] = field(default_factory=dict)
    #: For ``torch_task``.
    arguments: dict[str, Any] = field(default_factory=dict)
    #: What the program's functions have got, by function.
    got: dict[str, list[Any]] = field(default_factory=dict)
    #: For a plain loop: the data sets, and the loss, the outputs and the targets of a batch.
    train: Any = None
    test: Any = None
    compute: Any = None
    sums: bool = False
    #: The metrics that an evaluation must report, as functions of all outputs and targets.
    expected: dict[str, Function] = field(default_factory=dict)
    #: Words of the refusal, if the program has a mistake.
    cause: str | None = None
    #: Words of the remedies that the program has not followed.
    lacks: list[str] = field(default_factory=list)
    #: The program's own functions, and the one that has a typo.
    functions: list[str] = field(default_factory=list)
    broken: str | None = None

    def noting(self, name: str, function: Any) -> Any:
        self.functions.append(name)

        def noted(*arguments: Any) -> Any:
            if name == self.broken:
                getattr(torch, f"typo_in_{name}")
            self.got.setdefault(name, []).append(shown(arguments))
            return function(*arguments)

        return noted


def draw(seed: int) -> Program:
    program = Program()
    rng = random.Random(seed)
    torch.manual_seed(seed)

    def choose(kind: str, options: Any) -> Any:
        program.choices[kind] = rng.choice([*options])
        return program.choices[kind]

    problem = PROBLEMS[choose("problem", [*PROBLEMS, "classes", "a number", "tokens"])]
    item = _draw_data(program, problem, choose)
    _draw_code(program, problem, item, choose)
    _draw_metrics(program, problem, choose)
    _draw_references(program, random.Random(-seed))
    choose("batch_size", (1, 2, 5, 8, 32))
    program.arguments["drop_last"] = choose("drop_last", (False, False, True))
    if choose("sampler", (False, False, True)):
        program.arguments["sampler"] = WeightedRandomSampler(torch.rand(TRAIN), rng.randint(9, 30))
    choose("micro_batch_size", [None] if program.choices["dropout"] else (None, 1, 3))
    _draw_statements(program, problem, item, choose)
    choose("loader", (None, "shuffles", "in order"))
    if program.lacks:  # its refusal may come before that of a mistake
        return program
    if rng.random() < 0.05:
        program.broken = choose("typo", program.functions or [None])
        program.cause = program.broken and f"AttributeError.*typo_in_{program.broken}"
    elif rng.random() < 0.1:
        program.choices["loader"] = None
        program.cause = choose("mistake", MISTAKES)
        program.arguments |= MISTAKES[program.cause](program)
    return program


MISTAKES: dict[str, Callable[[Program], dict[str, Any]]] = {
    "without a batch_size": lambda program: {"train": DataLoader(program.train, None)},
    "the sampler draws the position 99": lambda program: {"sampler": [0, 99]},
    "sampler yields batches": lambda program: {"sampler": [[0, 1], [2, 3]]},
    "returned a float": lambda program: {"loss": None, "step": lambda model, batch: 1.0},
    "mean loss first": lambda program: _with_step(
        program, lambda loss, outputs, _: (outputs, loss)
    ),
    "returns two losses": lambda program: _with_step(
        program, lambda loss, outputs, _: (loss, outputs.square().mean())
    ),
    "not a weight of the copy": lambda program: _with_step(
        program, lambda loss, _, script: loss + 0 * script.layers[0].weight.sum()
    ),
}


def _with_step(program: Program, returned: Any) -> dict[str, Any]:
    """returned: gets the loss, the outputs and the script's model."""
    script = program.arguments["model"]
    return {
        "loss": None,
        "step": lambda model, batch: returned(*program.compute(model, batch)[:2], script),
    }


def _draw_references(program: Program, rng: random.Random) -> None:
    choices, arguments = program.choices, program.arguments
    model = arguments["model"]
    choices["route"] = rng.choice(["none", "none", *ROUTES])
    model.route = ROUTES[choices["route"]](model)
    if "loss" in program.functions and choices["step"] == "none" and not program.sums:
        choices["penalty"] = rng.choice([*PENALTIES])
        penalty, loss, compute = (
            PENALTIES[choices["penalty"]](model),
            arguments["loss"],
            program.compute,
        )
        arguments["loss"] = lambda outputs, y: loss(outputs, y) + 0.1 * penalty()

        def with_penalty(model: Any, batch: Any) -> Any:
            value, *others = compute(model, batch)
            return value + 0.1 * penalty(), *others

        program.compute = with_penalty


def _draw_data(program: Program, problem: Problem, choose: Any) -> Item:
    dtype = choose("dtype", problem.dtypes)
    holder = choose("holder", ("arrays", "TensorDataset", "Dataset", "Dataset", "list", "list"))
    items = choose("items", ITEMS if holder in ("Dataset", "list") else ["pairs"])
    item = ITEMS[items]
    for part, count in (("train", TRAIN), ("test", TEST)):
        x, y = torch.randn(count, INPUTS), problem.targets(count).to(dtype)
        listed = [item.make(x[i], y[i], i) for i in range(count)]
        forms = {"arrays": (x.numpy(), y.numpy()), "TensorDataset": TensorDataset(x, y)}
        program.arguments[part] = (forms | {"Dataset": Items(listed), "list": listed})[holder]
        setattr(program, part, listed)
    program.arguments["label"] = item.label

    def join(graphs: list[Graph]) -> Graph:
        return Graph(**default_collate([*map(vars, graphs)]))

    collates = {
        "default": None,
        "sorts": lambda ones: default_collate(sorted(ones, key=lambda one: item.parts(one)[0][0])),
    }
    if items == "graphs":
        collates = {"joins": join}
    collate = collates[choose("collate", ["default"] if holder == "arrays" else collates)]
    program.arguments["collate"] = collate and program.noting("collate", collate)
    return item


def _draw_code(program: Program, problem: Problem, item: Item, choose: Any) -> None:
    loss = problem.losses[choose("loss", problem.losses)]
    program.sums = loss.sums
    function = loss.function if loss.fit else program.noting("loss", loss.function)

    def compute(model: nn.Module, batch: Any) -> tuple[Any, Any, Any]:
        x, y = item.parts(batch)
        outputs = model(x)
        if isinstance(function, nn.Module):
            function.to(outputs.device)
        return function(outputs, loss.fit(outputs, y) if loss.fit else y), outputs, y

    class Lightning(Model, LightningModule):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return {"loss": program.compute(self, batch)[0]}

    step = choose("step", ("none", "none", "step", "training_step"))
    program.compute = compute if step == "none" else program.noting("step", compute)
    kind = Lightning if step == "training_step" else Model
    program.arguments["model"] = kind(problem.outputs, choose("dropout", (0.0, 0.2)))
    if step == "none":
        program.arguments["loss"] = function
    elif step == "step":
        program.arguments["step"] = lambda model, batch: program.compute(model, batch)[:2]


def _draw_statements(program: Program, problem: Problem, item: Item, choose: Any) -> None:
    choices, arguments = program.choices, program.arguments
    loss = problem.losses[choices["loss"]]
    if choices["items"] == "dicts with a text" and choices["step"] == "none":
        program.lacks.append("remove the keys that are no inputs")
    states = choose("states", (True, True, False))
    if loss.fit and choices["step"] == "none":
        return
    if not states:
        program.lacks += ["batch_weight="] * bool(loss.divisor or loss.sums)
        program.lacks += ["outputs="] * (choices["problem"] in ("tokens", "padded with 0"))
        return
    if loss.divisor:
        arguments["batch_weight"] = lambda batch: loss.divisor(item.parts(batch)[1])
    elif loss.sums:
        arguments["batch_weight"] = "sum"
    ignored = {"classes": -100, "tokens": -100, "padded with 0": 0}.get(choices["problem"])
    if ignored is not None:
        arguments |= {"outputs": "classes", "ignore_index": ignored}
    elif choices["problem"] in ("yes or no", "masks"):
        arguments["outputs"] = "logit"

    def right_class(outputs: Any, y: Any) -> Any:
        return (outputs.argmax(1) == y)[y != ignored].float().mean()

    if "outputs" in arguments and choices["metrics"] == "default":
        program.expected = {"accuracy": _right_sign if ignored is None else right_class}


def _balanced_accuracy(outputs: Any, y: Any) -> Any:
    return torch.stack(
        [(outputs.argmax(1) == k)[y == k].float().mean() for k in range(CLASSES)]
    ).mean()


def _auc(outputs: Any, y: Any) -> Any:
    return (outputs[y == 1] > outputs[y == 0].T).float().mean()


NAMED: dict[str, dict[str, Function]] = {
    "classes": {
        "balanced_accuracy": _balanced_accuracy,
        "perplexity": lambda outputs, y: F.cross_entropy(outputs, y.long()).exp(),
    },
    "tokens": {"perplexity": lambda outputs, y: F.cross_entropy(outputs, y.long()).exp()},
    "yes or no": {"auc": _auc},
}


class Collecting(Metric):
    """Applies a function to all outputs and targets."""

    def __init__(self, function: Function) -> None:
        super().__init__()
        self.function = function
        self.add_state("outputs", [])
        self.add_state("targets", [])

    def update(self, outputs: Any, y: Any) -> None:
        self.outputs.append(outputs)
        self.targets.append(y)

    def compute(self) -> Any:
        return self.function(torch.cat(self.outputs), torch.cat(self.targets))


def _draw_metrics(program: Program, problem: Problem, choose: Any) -> None:
    choices = program.choices
    named = NAMED.get(choices["problem"], {})
    kinds = ["default", "default", "function", "function", "over_all", "object"]
    kind = choose("metrics", kinds + ["named"] * 2 * bool(named))
    if kind == "named":
        program.expected = named
        program.arguments["metrics"] = [*named]
        return
    if kind in ("over_all", "object"):

        def no_mean(outputs: Any, y: Any) -> Any:
            return problem.metric(outputs, y) * outputs.std() + y.ndim

        program.expected = {"own": no_mean}
        make = fl.over_all if kind == "over_all" else Collecting
        program.arguments["metrics"] = {"own": make(no_mean)}
        return
    if kind == "function":
        program.expected = {"own": problem.metric}
        program.arguments["metrics"] = {"own": program.noting("metric", problem.metric)}
        return
    has_step = choices["step"] != "none"
    ignored = {"tokens": -100, "padded with 0": 0}.get(choices["problem"])
    if choices["problem"] == "classes":
        program.expected = {"accuracy": _right}
    elif ignored is not None and not has_step:
        program.expected = {
            "accuracy": lambda o, y: (o.argmax(1) == y)[y != ignored].float().mean()
        }
    elif choices["loss"] == "BCEWithLogitsLoss" and not has_step:
        program.expected = {"accuracy": _right_sign}

"""A trained head keeps the meaning of its outputs."""

import json
from pathlib import Path
from typing import Any

import pytest

import fluffle as fl

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
pytest.importorskip("peft")

pytestmark = [pytest.mark.usefixtures("one_core"), pytest.mark.extras]

QUICK: dict[str, Any] = {"clock": "virtual", "slots": 1, "clients": 2, "versions": 1}


def task_of(model: Any, tiny: Path, labels: tuple[Any, Any], **arguments: Any) -> Any:
    """Three of four texts have the first label."""
    rows = [{"text": "ab", "label": labels[number == 0]} for number in range(4)]
    return fl.language_task(model, rows, tokenizer=tiny, lora=1, test=rows, **arguments)


@pytest.fixture
def trained(tiny: Path, tmp_path: Path) -> Any:
    """A classifier that always says POS. It is also in the folder ``trained``."""
    size = transformers.AutoConfig.from_pretrained(tiny).vocab_size
    config = transformers.BertConfig(
        vocab_size=size, hidden_size=12, intermediate_size=4, num_hidden_layers=1,
        id2label={0: "POS", 1: "NEG"},
    )  # fmt: skip
    model = transformers.BertForSequenceClassification(config)
    model.classifier.bias.data = torch.tensor([9.0, -9.0])
    model.save_pretrained(tmp_path / "trained")
    return model


@pytest.mark.parametrize("is_folder", [True, False])
def test_the_model_numbers_its_own_labels(
    tiny: Path, tmp_path: Path, trained: Any, is_folder: bool
) -> None:
    task = task_of(tmp_path / "trained" if is_folder else trained, tiny, ("pos", "neg"))
    run = fl.run(task=task, out=tmp_path / "run", **QUICK)
    assert (run.classes, run.history["accuracy"][0]) == (("pos", "neg"), 0.75)
    assert trained.config.id2label == {0: "POS", 1: "NEG"}


def test_a_head_gets_another_meaning_only_from_the_user(
    tiny: Path, tmp_path: Path, trained: Any
) -> None:
    def tried(model: Any, *labels: Any, **arguments: Any) -> None:
        fl.one_turn(task=task_of(model, tiny, labels, **arguments), clients=1)

    folder = tmp_path / "trained"
    with pytest.raises(fl.UserError, match=r"Write classes=\['pos', 'neg'\]"):
        tried(folder, "pos", "neg", classes=["neg", "pos"])
    with pytest.raises(fl.UserError, match=r"Write classes=\['pos', 'neg'\]"):
        tried(lambda: trained, "pos", "neg")
    with pytest.raises(fl.UserError, match=r"outputs for \['POS', 'NEG'\], and the texts have"):
        tried(folder, "good", "bad")
    tried(folder, "good", "bad", classes=["good", "bad"])
    tried(folder, 0, 1)
    trained.config.id2label = {0: "LABEL_0", 1: "LABEL_1"}
    with pytest.raises(fl.UserError, match="a trained head without names"):
        tried(trained, "good", "bad")


def test_an_adapter_says_its_classes(tiny: Path, tmp_path: Path) -> None:
    task = task_of(tiny, tiny, ("pos", "neg"), classes=["pos", "neg"])
    first = fl.run(task=task, out=tmp_path / "first", **QUICK)
    adapter = first.folder / "adapter"
    assert json.loads((adapter / "classes.json").read_text()) == ["pos", "neg"]
    second = fl.run(task=task, initial=adapter, out=tmp_path / "second", **QUICK)
    assert second.history["loss"][0] == pytest.approx(first.loss)
    task = task_of(tiny, tiny, ("pos", "neg"))
    with pytest.raises(fl.UserError, match=r"Give the task classes=\['pos', 'neg'\]"):
        fl.run(task=task, initial=adapter, out=tmp_path / "third", **QUICK)

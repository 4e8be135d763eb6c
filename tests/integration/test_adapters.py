"""A run that saves only what it has trained, and adapters of PEFT as results and as version 0."""

import json
import logging
import shutil
import subprocess
import sys

import numpy as np
import pytest

import fluffle as fl
from tests.site.in_process import asking

torch = pytest.importorskip("torch")
peft = pytest.importorskip("peft")
transformers = pytest.importorskip("transformers")

from safetensors.torch import load_file  # noqa: E402

pytestmark = pytest.mark.extras

TOKENS = torch.tensor([[1, 2], [1, 3]])
SMALL = {"clients": 2, "slots": 1, "versions": 2, "clock": "virtual", "progress": False}
UNSEEDED = """
import sys
import peft, torch, transformers
import fluffle as fl

def trained(versions):
    torch.seed()
    base = transformers.BertForSequenceClassification.from_pretrained(sys.argv[1])
    model = peft.get_peft_model(base, peft.LoraConfig(task_type="SEQ_CLS", r=2))
    texts = [{"input_ids": torch.tensor([1, 2 + i % 2]), "labels": i % 2} for i in range(40)]
    task = fl.torch_task(model, texts, texts[:10], step=lambda model, batch: model(**batch))
    return fl.run(task=task, out="run", clients=2, slots=1, versions=versions, clock=sys.argv[2])

began = trained(2).weights()
assert all((began[name] == one).all() for name, one in trained(3).weights(2).items())
"""


def texts(count):
    return [{"input_ids": TOKENS[i % 2], "labels": i % 2} for i in range(count)]


def step(model, batch):
    return model(**batch)


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    """The folder of a model without a head, as on the hub."""
    folder = tmp_path_factory.mktemp("base")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    config = transformers.BertConfig(vocab_size=8, num_attention_heads=1, **sizes)
    torch.manual_seed(0)
    transformers.BertModel(config).save_pretrained(folder)
    return folder


def classifier(base, classes=2):
    return transformers.BertForSequenceClassification.from_pretrained(base, num_labels=classes)


def adapted(base, seed=0, classes=2, name="default", **lora):
    torch.manual_seed(seed)
    config = peft.LoraConfig(**{"task_type": "SEQ_CLS", "r": 2, **lora})
    return peft.get_peft_model(classifier(base, classes), config, adapter_name=name)


def trained(model, out, **keys):
    task = fl.torch_task(model, texts(40), texts(10), step=step)
    return fl.run(task=task, out=out, **{**SMALL, "every_updates": 0, **keys})


def logits(model):
    return model.eval()(input_ids=TOKENS).logits.detach()


def loaded(base, folder):
    return peft.PeftModel.from_pretrained(classifier(base), folder)


@pytest.mark.parametrize("name", ["default", "mine"])
@pytest.mark.filterwarnings("ignore:Version . .* is much worse")
def test_peft_loads_every_version_with_its_head_and_no_file_has_the_base(base, tmp_path, name):
    run = trained(adapted(base, name=name), tmp_path, save="trained", versions=3, every_updates=1)
    assert not list(tmp_path.glob("*.safetensors"))
    keys = load_file(tmp_path / "adapter" / "adapter_model.safetensors")
    assert all("lora_" in key or "classifier" in key for key in keys)
    folders = {"last": tmp_path / "adapter", "best": tmp_path / "best-adapter"}
    for version, folder in {**folders, 2: run.export("peft", 2)}.items():
        assert torch.equal(logits(loaded(base, folder)), logits(run.model_of(version)))
    assert not torch.equal(logits(run.model_of(2)), logits(run.model))


def test_a_site_keeps_the_adapter(base, tmp_path):
    from fluffle.schemas import GlobalModel, Plan, RunStamp
    from fluffle.site.measurements.held_out_metrics import HeldOut
    from fluffle.site.service.model_store import ModelStore
    from fluffle.worker.tasks.registry import load_task

    run = trained(adapted(base), tmp_path / "run", save="trained")
    plan = Plan.of(run.experiment, "delta")
    stamp = RunStamp(run_id="id", run_started=1, epoch=1)
    kept = ModelStore(tmp_path, GlobalModel(run=stamp, version=2, plan=plan, tensors=run.weights()))
    folder = kept.store(asking(plan, load_task(plan)), None, HeldOut({"loss": 1.0}, 10), None)
    assert {path.name for path in kept.folder.iterdir()} == {"adapter", "report.txt", "report.json"}
    assert torch.equal(logits(loaded(base, folder)), logits(run.model))


def test_a_client_exports_its_own_adapter(base, tmp_path):
    run = trained(adapted(base), tmp_path / "run", keep=["*modules_to_save*"])
    assert (run.folder / "shared.safetensors").exists()
    first, second = (run.export("peft", client=client) for client in (0, 1))
    assert first.name == "model-of-client-0-adapter"
    assert not torch.equal(logits(loaded(base, first)), logits(loaded(base, second)))
    model = adapted(base)
    model.load_state_dict(load_file(run.export("safetensors", client=0)))
    assert torch.equal(logits(loaded(base, first)), logits(model))
    (tmp_path / "notes").mkdir()
    (tmp_path / "notes" / "mine.txt").touch()
    with pytest.raises(fl.UserError, match="is not a folder with adapter_config"):
        run.export("peft", client=0, out=tmp_path / "notes")


def test_a_trained_weight_outside_the_adapter_is_not_lost(base, tmp_path, caplog):
    model = adapted(base)
    model.bert.pooler.dense.bias.requires_grad_(True)
    with caplog.at_level(logging.WARNING):
        run = trained(model, tmp_path, save="trained")
    assert "pooler.dense.bias, which is not a part of the adapter" in caplog.text
    again = loaded(base, tmp_path / "adapter")
    again.load_state_dict(load_file(tmp_path / "adapter" / "trained.safetensors"), strict=False)
    assert torch.equal(logits(again), logits(run.model))
    second = trained(model, tmp_path / "second", initial=tmp_path / "adapter", versions=1)
    assert torch.equal(logits(second.model_of(0)), logits(run.model))


def test_a_class_saves_only_the_trained_part_of_a_plain_model(tmp_path):
    class Probe(fl.TorchTask, save="trained"):
        def model(self):
            frozen = torch.nn.Linear(2, 4).requires_grad_(False)
            return torch.nn.Sequential(frozen, torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 2))

        def dataset(self):
            return np.eye(2, dtype="float32")[[0, 1] * 20], np.array([0, 1] * 20)

        test = dataset

    run = fl.run(task=Probe, out=tmp_path / "part", **SMALL)
    saved = load_file(run.folder / "trained.safetensors")
    whole = run.model.state_dict()
    assert whole.keys() - saved.keys() == {"0.weight", "0.bias"}
    assert all(torch.equal(saved[key], whole[key]) for key in saved)
    assert (run.folder / "best-trained.safetensors").exists()
    with pytest.raises(fl.UserError, match="no PeftModel"):
        run.export("peft")
    run = fl.run(task=Probe, out=tmp_path / "whole", save="all", **SMALL)
    assert (run.folder / "model.safetensors").exists()


@pytest.mark.parametrize("file", ["", "adapter_model.safetensors", "adapter_model.bin"])
def test_a_run_begins_with_an_adapter(base, tmp_path, file):
    earlier = adapted(base, seed=1, init_lora_weights=False)
    earlier.save_pretrained(tmp_path / "old", safe_serialization=not file.endswith(".bin"))
    run = trained(adapted(base), tmp_path / "run", initial=tmp_path / "old" / file, versions=1)
    assert torch.equal(logits(run.model_of(0)), logits(earlier))


@pytest.mark.parametrize(
    ("lora", "has_config", "said"),
    [
        ({"r": 4}, True, "the rank r = 4, but the task has 2"),
        ({"r": 4}, False, r"has \(4, 8\) in .*lora_A.* needs \(2, 8\).* rank"),
        ({"lora_alpha": 32}, True, "lora_alpha = 32, but the task has 8"),
        ({"target_modules": ["query"]}, True, "the task has .*value.lora_A.* target_modules"),
        ({"target_modules": ["query", "key", "value"]}, True, "the adapter has .*key.lora_A"),
    ],
)
def test_another_kind_of_adapter_is_refused(base, tmp_path, lora, has_config, said):
    adapted(base, **lora).save_pretrained(tmp_path / "old")
    if not has_config:
        (tmp_path / "old" / "adapter_config.json").unlink()
    with pytest.raises(fl.UserError, match=said):
        trained(adapted(base), tmp_path / "run", initial=tmp_path / "old/adapter_model.safetensors")


def test_a_head_for_other_classes_is_replaced_with_the_tasks(base, tmp_path, caplog):
    earlier = adapted(base, seed=1, classes=3, init_lora_weights=False)
    earlier.save_pretrained(tmp_path / "old")
    run = trained(adapted(base), tmp_path / "run", initial=tmp_path / "old", versions=1)
    assert "classifier.weight: the task's weight is used" in caplog.text
    ours, theirs = run.model_of(0).state_dict(), earlier.state_dict()
    assert all(torch.equal(ours[key], theirs[key]) for key in ours if "lora_" in key)


@pytest.mark.parametrize("clock", ["virtual", "real"])
def test_a_script_without_a_seed_continues_its_run(base, tmp_path, clock):
    # A script of its own, because one that loads weights may have loaded other ones.
    (tmp_path / "script.py").write_text(UNSEEDED)
    words = [sys.executable, "script.py", base, clock]
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert fl.load(tmp_path / "run").summary["versions"] == 3


def test_other_frozen_weights_are_refused_before_the_folder_changes(base, tmp_path):
    trained(adapted(base), tmp_path)
    summary = json.loads((tmp_path / "summary.json").read_text())
    other = adapted(base)
    other.bert.embeddings.word_embeddings.weight.data[7] += 1  # no trial batch has this token
    with pytest.raises(fl.UserError, match=r"word_embeddings\.weight differs"):
        trained(other, tmp_path, versions=3)
    assert json.loads((tmp_path / "summary.json").read_text()) == summary
    assert fl.load(tmp_path).status == "finished"


def test_other_frozen_weights_from_a_file_are_refused_too(base, tmp_path):
    folder = shutil.copytree(base, tmp_path / "base")

    def model():
        return adapted(folder)

    run = trained(model, tmp_path / "run")
    summary = (run.folder / "summary.json").read_text()
    other = transformers.BertModel.from_pretrained(base)
    other.embeddings.word_embeddings.weight.data[7] += 1
    other.save_pretrained(folder)
    with pytest.raises(fl.UserError, match="has other first weights"):
        trained(model, run.folder, versions=3)
    # A stored run may have no record of its first weights.
    stages = run.folder / "provenance.json"
    stored = json.loads(stages.read_text())
    del stored[0]["trial"]["first_weights"]
    stages.write_text(json.dumps(stored))
    with pytest.raises(fl.UserError, match="cannot continue: the frozen weights"):
        trained(model, run.folder, versions=3)
    assert (run.folder / "summary.json").read_text() == summary


def test_the_hash_of_an_earlier_release_includes_the_replaced_head(base):
    from fluffle.worker.engines.torch.model.peft_adapters import replaced_keys
    from fluffle.worker.engines.torch.model.weights import ModuleWeights

    model = adapted(base)
    earlier = ModuleWeights(model, None, torch.device("cpu")).travel.initial()
    travel = ModuleWeights(model, None, torch.device("cpu"), replaced_keys(model)).travel
    update = travel.outward(travel.inward(earlier))
    assert all(np.array_equal(update[name], earlier[name]) for name in earlier)

"""One turn equals Transformers' ``Trainer``, on tiny random models of many architectures."""

import copy
from pathlib import Path
from typing import Any

import pytest

import fluffle as fl
from fluffle.config.python_arguments import resolve
from fluffle.schemas import Plan
from fluffle.schemas.tensors import FROZEN
from fluffle.schemas.wire.task_headers import RunTask
from fluffle.worker.engines.registry import make_trainer
from fluffle.worker.language.inference import classify_texts
from fluffle.worker.training.interface import Job

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

pytestmark = [pytest.mark.usefixtures("one_core"), pytest.mark.extras]

SIZES = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "vocab_size": 257}
LLAMA = {"intermediate_size": 16, "num_key_value_heads": 1, "head_dim": 8}
ROUTED = LLAMA | {"output_router_logits": True, "router_aux_loss_coef": 0.5}
DECODERS: dict[str, dict[str, Any]] = {
    "bloom": {},
    "falcon": {},
    "gemma2": LLAMA,
    "gpt2": {},
    "gpt_neox": {"intermediate_size": 16},
    "llama": LLAMA,
    "mixtral": ROUTED,
    "opt": {"ffn_dim": 16},
    "phi3": LLAMA,
    "qwen3_moe": ROUTED | {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 8},
}
TEXTS = ["ab", "a longer text", "cde", "four", "the fifth"]


def model_of(kind: Any, name: str) -> Any:
    """Its padding is not the tokenizer's. It has no dropout, whose random numbers would differ."""
    tokens = {"pad_token_id": 0, "bos_token_id": 256, "eos_token_id": 256}
    config = transformers.AutoConfig.for_model(name, **SIZES | tokens | DECODERS.get(name, {}))
    config.update({key: 0.0 for key in config.to_dict() if "drop" in key})
    torch.manual_seed(0)
    return kind.from_config(config)


def check_turn(task: Any, model: Any, items: list[Any], collate: Any, folder: Path) -> None:
    # A router's balance is that of the texts that go through the model together.
    parts = None if getattr(model.config, "output_router_logits", False) else 2
    keys = {"optimizer": "sgd", "learning_rate": 0.1, "epochs": 2, "micro_batch_size": parts}
    update = fl.one_turn(task=task, clients=1, validation=0, **keys)
    trained = copy.deepcopy(model)
    trained.config.pad_token_id = collate.tokenizer.pad_token_id
    arguments = transformers.TrainingArguments(
        folder, optim="sgd", learning_rate=0.1, num_train_epochs=2, lr_scheduler_type="constant",
        max_grad_norm=0, save_strategy="no", report_to=[], use_cpu=True, disable_tqdm=True,
    )  # fmt: skip
    if "label" in items[0]:  # Trainer of 4.56 would pass an argument that Bloom's head refuses
        trained.accepts_loss_kwargs = False
    transformers.Trainer(trained, arguments, collate, items).train()
    deltas = {
        f"trainable/{name}": weight - model.get_parameter(name)
        for name, weight in trained.named_parameters()
        if weight.requires_grad
    }
    assert max(delta.abs().max() for delta in deltas.values()) > 1e-4
    ours = {name: torch.tensor(update.tensors[name]) for name in deltas}
    torch.testing.assert_close(ours, deltas, rtol=1e-3, atol=2e-6)


@pytest.mark.parametrize(("name", "lora"), [*((name, 0) for name in DECODERS), ("llama", 2)])
def test_answers(name: str, lora: int, tiny: Path, tmp_path: Path) -> None:
    tokenizer = transformers.AutoTokenizer.from_pretrained(tiny, pad_token="<end>")
    model = model_of(transformers.AutoModelForCausalLM, name)
    if lora:
        model = peft.get_peft_model(model, peft.LoraConfig(r=lora, task_type="CAUSAL_LM"))
    rows = [{"prompt": a, "answer": b} for a, b in zip(TEXTS, TEXTS[::-1], strict=True)]
    items = []
    for row in rows:
        asked = tokenizer.encode(f"<user>{row['prompt']}<end>\n<assistant>")
        answer = tokenizer.encode(f"{row['answer']}<end>")
        items.append({"input_ids": asked + answer, "labels": [-100] * len(asked) + answer})
    task = fl.language_task(model, rows, test=rows, tokenizer=tiny)
    check_turn(task, model, items, transformers.DataCollatorForSeq2Seq(tokenizer), tmp_path)


@pytest.mark.parametrize("name", ["bert", "bloom", "gpt2", "llama"])
def test_classes(name: str, tiny: Path, tmp_path: Path) -> None:
    tokenizer = transformers.AutoTokenizer.from_pretrained(tiny, pad_token="<end>")
    model = model_of(transformers.AutoModelForSequenceClassification, name)
    rows = [{"text": text, "label": len(text) % 2} for text in TEXTS]
    items = [{"input_ids": tokenizer.encode(row["text"]), "label": row["label"]} for row in rows]
    task = fl.language_task(model, rows, test=rows, tokenizer=tiny)
    check_turn(task, model, items, transformers.DataCollatorWithPadding(tokenizer), tmp_path)
    made = task.request.base.made(tiny, tokenizer, ["0", "1"], True, False)
    alone, together = (classify_texts(made, task.read, texts)[0] for texts in (TEXTS[:1], TEXTS))
    assert alone == pytest.approx(together, abs=1e-5)


@pytest.mark.parametrize("name", ["gpt_neox", "qwen3_moe"])
def test_the_hash_is_that_of_the_files(name: str, tiny: Path, tmp_path: Path) -> None:
    import hashlib
    import json

    from safetensors.numpy import load_file

    model_of(transformers.AutoModelForCausalLM, name).save_pretrained(tmp_path)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tiny)
    content = json.dumps([tokenizer.get_vocab(), tokenizer.chat_template], sort_keys=True).encode()
    for _, weight in sorted(load_file(tmp_path / "model.safetensors").items()):
        content += weight.tobytes()
    pin = hashlib.sha256(content).hexdigest()
    task = fl.language_task(tmp_path, [{"text": "ab"}] * 3, tokenizer=tiny, lora=2, sha256=pin)
    adapted = [name for name in fl.one_turn(task=task, clients=1).tensors if "lora_A" in name]
    assert len(adapted) == 4  # none in the experts
    # Under another release, these weights have other names, and so another hash in version 0.
    plan = Plan.of(resolve({}, {"task": task, "clients": 1}).experiment, "delta")
    plan = plan.model_copy(update={"task": plan.task.model_copy(update={"clients": 0})})
    site = make_trainer(plan.in_run(RunTask("run", plain_sha256="of the same files")))
    version = site.initial() | {FROZEN: site.initial()[FROZEN][::-1]}
    assert (site.train(version, Job("lab", 1)).tensors[FROZEN] == version[FROZEN]).all()
    with pytest.raises(fl.UserError, match="frozen weights"):  # this site may have another pin
        make_trainer(plan.in_run(RunTask("run"))).train(version, Job("lab", 1))

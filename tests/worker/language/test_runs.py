"""Runs of ``language_task`` with a tiny model."""

import json
import math
import shutil
from pathlib import Path
from typing import Any

import pytest

import fluffle as fl
from fluffle.commands.init import write_start
from tests.worker.language.prompts import ANSWERS, QUICK, ROWS

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

pytestmark = [pytest.mark.usefixtures("one_core"), pytest.mark.extras]


def plain_loss(model: Any, tokenizer: Any, rows: list[dict[str, str]]) -> float:
    """The loss by token, as Transformers computes it for one text at a time."""
    total = count = 0
    for row in rows:
        asked = tokenizer(f"<user>{row['prompt']}<end>\n<assistant>")["input_ids"]
        answer = tokenizer(f"{row['answer']}<end>")["input_ids"]
        labels = torch.tensor([[-100] * len(asked) + answer])
        total += model(torch.tensor([asked + answer]), labels=labels).loss.item() * len(answer)
        count += len(answer)
    return total / count


def base_of(tiny: Path, **options: Any) -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(tiny, **options)


def test_results_are_those_of_a_plain_loop_with_the_adapter(tiny: Path, tmp_path: Path) -> None:
    # Given test texts of different lengths, in several batches
    test = [
        {"user": user, "prompt": "q" * (9 - size), "answer": "yes" * size}
        for user, sizes in {"ann": (1, 5, 2), "bob": (7,), "eve": (3, 1)}.items()
        for size in sizes
    ]
    task = fl.language_task(tiny, ROWS, client="user", lora=2, test=test)
    run = fl.run(task=task, versions=3, batch_size=2, out=tmp_path / "run", **QUICK)
    # When peft loads what the run has written
    model = peft.PeftModel.from_pretrained(base_of(tiny), run.folder / "adapter")
    tokenizer = transformers.AutoTokenizer.from_pretrained(tiny)
    # Then all results are its own
    loss = plain_loss(model, tokenizer, test)
    assert loss != pytest.approx(plain_loss(base_of(tiny), tokenizer, test), rel=1e-3)
    assert run.loss == pytest.approx(loss, rel=1e-5)
    assert run.history["perplexity"].iloc[-1] == pytest.approx(math.exp(loss), rel=1e-4)
    for _, client in run.clients.iterrows():
        own = plain_loss(model, tokenizer, [row for row in test if row["user"] == client["name"]])
        assert client["test_perplexity"] == pytest.approx(math.exp(own), rel=1e-4)
    assert not (run.folder / "model.safetensors").exists()


def test_a_loaded_run_answers_without_its_script_and_its_data(tiny: Path, tmp_path: Path) -> None:
    # Given a run in which all weights have trained, under the real clock
    file = tmp_path / "rows.json"
    file.write_text(json.dumps(ROWS))
    settings = QUICK | {"clock": "real", "mode": "cohort", "batch_size": 2, "learning_rate": 0.01}
    fl.run(task=fl.language_task(tiny, file, client="user"), out=tmp_path / "run", **settings)
    # When its data are gone, and another task has taken the name of its task
    file.unlink()
    fl.one_turn(task=fl.language_task(tiny, [{"text": "ab"}] * 3, lora=1), clients=1)
    run = fl.load(tmp_path / "run")
    # Then it still answers, and ends its answers
    assert run.generate([*ANSWERS]) == [*ANSWERS.values()]
    assert run.generate([{"role": "user", "content": "a?"}], max_new_tokens=2) == "ye"
    with pytest.raises(fl.UserError, match=r"Use run\.generate"):
        run.predict(["a?"])
    # And so does Transformers alone
    pipeline = transformers.pipeline("text-generation", str(run.folder / "model"))
    [said] = pipeline([{"role": "user", "content": "a?"}], do_sample=False, max_new_tokens=9)
    assert said["generated_text"][-1]["content"] == "yes"


def test_texts_with_labels_give_a_classifier(tiny: Path, tmp_path: Path) -> None:
    rows = [{"text": row["prompt"], "label": row["answer"]} for row in ROWS]
    task = fl.language_task(tiny, rows, lora=2, test=0.25)
    fl.run(task=task, clients=3, learning_rate=0.02, out=tmp_path / "run", **QUICK)
    run = fl.load(tmp_path / "run")
    assert (run.accuracy, run.classes) == (1, ("no way", "yes"))
    logits = run.predict([*ANSWERS])
    assert logits.argmax(1).tolist() == [1, 0]
    # The adapter has the new head.
    base = transformers.AutoModelForSequenceClassification.from_pretrained(tiny)
    model = peft.PeftModel.from_pretrained(base, run.folder / "adapter")
    batch = transformers.AutoTokenizer.from_pretrained(tiny)("a?", return_tensors="pt")
    assert model(**batch).logits[0].tolist() == pytest.approx(logits[0], abs=1e-4)


def test_a_model_in_bfloat16_stays_as_it_is_with_privacy(tiny: Path, tmp_path: Path) -> None:
    model = base_of(tiny, dtype=torch.bfloat16)
    before = {key: tensor.clone() for key, tensor in model.state_dict().items()}
    lora = peft.LoraConfig(r=2, target_modules=["q_proj"], modules_to_save=["norm"])
    run = fl.run(
        task=fl.language_task(model, ROWS, category="answer", lora=lora),
        clients=3,
        versions=2,
        weights={"freeze": ["*lora_A*"]},
        privacy={"clip_norm": 1.0, "noise_multiplier": 0.1},
        out=tmp_path / "run",
        **QUICK,
    )
    assert run.experiment.partition.kind == "dirichlet"
    assert math.isfinite(run.loss or math.nan)
    assert run.model.get_input_embeddings().weight.dtype == torch.bfloat16
    assert not any("lora_A" in name for name in run.weights())
    assert model.state_dict().keys() == before.keys()
    assert all(torch.equal(tensor, before[key]) for key, tensor in model.state_dict().items())


def test_the_users_settings_win_over_the_defaults(tiny: Path) -> None:
    from fluffle.config.python_arguments import resolve

    task = fl.language_task(tiny, [{"text": "ab"}] * 1000)
    usual = resolve({}, {"task": task}).experiment.training
    assert (usual.steps, usual.batch_size, usual.learning_rate) == (10, 8, 5e-5)
    own = resolve({"training": {"batch_size": 2}}, {"task": task, "epochs": 2}).experiment.training
    assert (own.steps, own.batch_size) == (None, 2)
    assert resolve({}, {"task": task, "steps": None}).experiment.training.steps is None


def test_a_task_in_a_file_has_the_defaults_of_a_script(tiny: Path, tmp_path: Path) -> None:
    from fluffle.config.lookup import load_source
    from fluffle.config.python_arguments import resolve
    from fluffle.config.task_defaults import Folders

    code = f"import fluffle as fl\nT = fl.language_task({str(tiny)!r}, 'a.json', client='user')"
    (tmp_path / "mine.py").write_text(code)
    for rows in (ROWS, ROWS[:16]):
        (tmp_path / "b.json").write_text(json.dumps(rows))
        of_file, _ = load_source(tmp_path / "mine.py:T", [], {}, Folders(tmp_path / "b.json"))
        of_script = resolve({}, {"task": fl.language_task(tiny, rows, client="user")}).experiment
        name = {"task": {"name"}}
        assert of_file.model_dump(exclude=name) == of_script.model_dump(exclude=name)


def test_a_task_that_does_not_fit_is_refused_before_the_run(tiny: Path) -> None:
    with pytest.raises(fl.UserError, match="with category="):
        fl.one_turn(task=fl.language_task(tiny, ROWS), partition="dirichlet")
    with pytest.raises(fl.UserError, match="than the task pins"):
        fl.one_turn(task=fl.language_task(tiny, ROWS, sha256="0" * 64))
    config = transformers.BertConfig(hidden_size=12, num_hidden_layers=1, vocab_size=300)
    encoder = transformers.BertForMaskedLM(config)
    with pytest.raises(fl.UserError, match="is no causal language model"):
        fl.one_turn(task=fl.language_task(encoder, ROWS, tokenizer=tiny))


def test_the_first_project_runs_with_a_base_in_its_folder(tiny: Path, tmp_path: Path) -> None:
    write_start(tmp_path, "language")
    shutil.copytree(tiny, tmp_path / "HuggingFaceTB" / "SmolLM2-135M-Instruct")
    fl.run(tmp_path / "experiment.toml", versions=2, out=tmp_path / "run", **QUICK)
    run = fl.load(tmp_path / "run")
    assert sorted(run.clients["name"]) == ["east", "north", "south", "west"]
    losses = run.history["loss"].dropna()
    assert losses.iloc[-1] < losses.iloc[0]
    assert isinstance(run.generate("Who is your librarian?", max_new_tokens=2), str)


@pytest.mark.nightly
def test_a_function_may_add_tokens_and_an_adapter(tiny: Path, tmp_path: Path) -> None:
    def resized() -> Any:
        model = base_of(tiny)
        model.resize_token_embeddings(260, mean_resizing=False)  # the new rows are random
        return model

    def adapted() -> Any:
        return peft.get_peft_model(resized(), peft.LoraConfig(r=2, task_type="CAUSAL_LM"))

    keys = QUICK | {"task": fl.language_task(adapted, ROWS, client="user", tokenizer=tiny)}
    run = fl.run(versions=1, out=tmp_path / "first", **keys)
    assert run.experiment.training.learning_rate == 0.001
    loaded = peft.PeftModel.from_pretrained(resized(), tmp_path / "first/adapter")
    ids = torch.tensor([[259, 3]])
    torch.testing.assert_close(loaded(ids).logits, run.model(ids).logits)
    assert (tmp_path / "first/model.safetensors").exists()
    # A run of 0.5.0 had another default, and continues with it.
    fl.run(versions=1, out=tmp_path / "earlier", learning_rate=5e-5, **keys)
    stages = tmp_path / "earlier/provenance.json"
    stages.write_text(stages.read_text().replace('"split_rules": 4,', ""))
    assert fl.run(versions=2, out=stages.parent, **keys).experiment.training.learning_rate == 5e-5
    fl.run(versions=1, out=tmp_path / "second", initial=tmp_path / "first/adapter", **keys)


@pytest.mark.parametrize("kind", ["xlnet", "gpt2"])
def test_a_class_does_not_depend_on_the_batch(kind: str, tiny: Path, tmp_path: Path) -> None:
    tokenizer = transformers.AutoTokenizer.from_pretrained(tiny, padding_side="left")
    sizes = {"d_model": 8, "d_inner": 8} if kind == "xlnet" else {"n_embd": 8}
    config = transformers.AutoConfig.for_model(
        kind, vocab_size=len(tokenizer), n_layer=1, n_head=2, initializer_range=0.5, **sizes
    )
    model = transformers.AutoModelForSequenceClassification.from_config(config)
    texts = ["abcdefgh"[: n + 1] for n in range(8)]
    rows = [{"text": text, "label": n % 2} for n, text in enumerate(texts)]
    task = fl.language_task(model, rows, test=rows, tokenizer=tokenizer)
    run = fl.run(task=task, clients=2, versions=1, validation=0.0, out=tmp_path, **QUICK)
    alone = torch.cat([run.model(torch.tensor([tokenizer.encode(one)])).logits for one in texts])
    assert run.predict(texts) == pytest.approx(alone.detach().numpy(), abs=1e-4)
    loss = torch.nn.functional.cross_entropy(alone, torch.arange(8) % 2)
    assert run.loss == pytest.approx(loss.item(), rel=1e-4)

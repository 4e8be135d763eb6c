"""A language run's folder gives the run's own model, and continues only with its own texts."""

import gc
import shutil
from pathlib import Path
from typing import Any

import pytest

import fluffle as fl

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

pytestmark = [pytest.mark.usefixtures("one_core"), pytest.mark.extras]

ROWS = [{"user": user, "prompt": "a?", "answer": user * 2} for user in ("ann", "bob") * 2]
TOKENS = torch.tensor([[5, 6, 7]])


def base_of(tiny: Path) -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(tiny)


def task_of(model: Any, rows: Any = ROWS, **options: Any) -> Any:
    return fl.language_task(model, rows, **{"client": "user", "lora": 2, "test": ROWS} | options)


def lora_with(**options: Any) -> Any:
    return peft.LoraConfig(r=2, target_modules=["v_proj"], **options)


def trained(task: Any, out: Path, **options: Any) -> fl.Run:
    quick: dict[str, Any] = {"clock": "virtual", "slots": 1, "progress": False, "versions": 1}
    return fl.run(task=task, out=out, learning_rate=0.05, **quick | options)


def logits_of(model: Any) -> Any:
    return pytest.approx(model(TOKENS).logits[0, -1].tolist(), abs=1e-4)


def gives(model: Any, logits: Any) -> bool:
    return bool(model(TOKENS).logits[0, -1].tolist() == logits)


def test_a_run_of_objects_is_loaded_only_with_its_own_task(tiny: Path, tmp_path: Path) -> None:
    # Given a run, and a script that changes its objects for the next task
    lora = lora_with(lora_alpha=16)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tiny)
    first = trained(task_of(base_of(tiny), lora=lora, tokenizer=tokenizer), tmp_path)
    logits = logits_of(first.model)
    lora.lora_alpha = 64
    tokenizer.chat_template = f"Hello {tokenizer.chat_template}"
    others = [
        task_of(base_of(tiny), lora=lora),
        task_of(base_of(tiny), lora=lora_with(lora_alpha=16), tokenizer=tokenizer),
    ]
    fl.one_turn(task=others[0])
    assert gives(fl.load(tmp_path).model, logits)
    # When the process no longer has the run's task, then no other one is used
    del first
    fl.one_turn(task=others[1])
    gc.collect()
    with pytest.raises(fl.UserError, match=r"Call fl\.language_task again"):
        fl.load(tmp_path).export("peft")
    # And the remedy works, also with other texts
    task_of(base_of(tiny), ROWS[:2], lora=lora_with(lora_alpha=16))
    gc.collect()
    assert gives(fl.load(tmp_path).model, logits)


def test_other_texts_clients_or_weights_do_not_continue_a_run(tiny: Path, tmp_path: Path) -> None:
    base = shutil.copytree(tiny, tmp_path / "base")

    def run(rows: Any = ROWS, **options: Any) -> fl.Run:
        return trained(task_of(base, rows, lora=None, **options), tmp_path / "run")

    assert run().id == run().id
    answers = [*ROWS[:-1], ROWS[-1] | {"answer": "no"}]
    with pytest.raises(fl.UserError, match=r"data were changed.* dataset\(\) has other values"):
        run(answers)
    clients = [*ROWS[:-1], ROWS[-1] | {"user": "ann"}]
    with pytest.raises(fl.UserError, match=r"test\(\) has other values"):
        run(test=clients)
    model = base_of(tiny)
    model.lm_head.weight.data += 1
    model.save_pretrained(base)
    with pytest.raises(fl.UserError, match="the pretrained model has sha256="):
        run()


def test_an_initialisation_that_changes_the_base(tiny: Path, tmp_path: Path) -> None:
    # PEFT repeats OLoRA when it loads the adapter, and the user's object stays as it is.
    model = base_of(tiny)
    run = trained(task_of(model, lora=lora_with(init_lora_weights="olora")), tmp_path / "olora")
    assert gives(model, logits_of(base_of(tiny)))
    adapter = run.folder / "adapter"
    assert gives(peft.PeftModel.from_pretrained(base_of(tiny), adapter), logits_of(run.model))
    with pytest.raises(fl.UserError, match="the adapter has init_lora_weights = olora"):
        fl.one_turn(task=task_of(tiny, lora=lora_with()), initial=adapter)
    with pytest.warns(UserWarning, match="adapter alone will not give the trained model"):
        trained(task_of(tiny, lora=lora_with(init_lora_weights="pissa_niter_1")), tmp_path / "fast")


def test_a_client_that_keeps_weights_answers_itself(
    tiny: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run = trained(task_of(tiny), tmp_path, versions=3, weights={"keep": ["*lora_B*"]})
    warned = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert not any("untrained" in line or "Nothing takes time" in line for line in warned)
    assert not (tmp_path / "adapter").exists()
    with pytest.raises(fl.UserError, match="pass client="):
        run.generate("a?")
    own = peft.PeftModel.from_pretrained(base_of(tiny), run.export("peft", client="bob"))
    tokenizer = transformers.AutoTokenizer.from_pretrained(tiny)
    options = {"max_new_tokens": 4, "num_beams": 3, "num_return_sequences": 3}
    prompt = tokenizer("a", return_tensors="pt", return_token_type_ids=False)
    wanted = own.generate(**prompt, **options)[:, 1:]
    texts = run.generate("a", as_question=False, client="bob", **options)
    assert texts == tokenizer.batch_decode(wanted, skip_special_tokens=True)
    assert texts == run.generate("a", as_question=False, client=1, **options)
    assert texts != run.generate("a", as_question=False, client="ann", **options)


def test_an_adapter_from_elsewhere_trains_with_a_frozen_a(tiny: Path, tmp_path: Path) -> None:
    theirs = peft.get_peft_model(base_of(tiny), lora_with(task_type="CAUSAL_LM"))
    theirs.save_pretrained(tmp_path / "theirs")
    frozen = {"freeze": ["*lora_A*"]}
    task = task_of(tiny, lora=lora_with())
    run = trained(task, tmp_path / "run", weights=frozen, initial=tmp_path / "theirs")
    before = peft.load_peft_weights(str(tmp_path / "theirs"))
    after = peft.load_peft_weights(str(run.folder / "adapter"))
    assert all(torch.equal(after[key], before[key]) == ("lora_A" in key) for key in before)

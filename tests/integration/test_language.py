"""A language model at sites, and a real one from the hub."""

import json
import re
import runpy
import shutil
from pathlib import Path

import pytest

import fluffle as fl
from tests.cli import says
from tests.docs import ROOT
from tests.integration.processes import wait_until
from tests.integration.study_federation import EXPERIMENT, Federation, refusals, wards  # noqa: F401
from tests.worker.language.conftest import one_core, tiny  # noqa: F401

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

pytestmark = [pytest.mark.usefixtures("one_core"), pytest.mark.nightly, pytest.mark.extras]


@pytest.mark.network
def test_a_real_model_learns_an_answer_and_peft_loads_it(tmp_path: Path) -> None:
    # Given a model that does not know the answer
    name = "distilbert/distilgpt2"
    base = transformers.AutoModelForCausalLM.from_pretrained(name)
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    question = "Who keeps the keys?"
    asked = tokenizer(f"{question}\n", return_tensors="pt")

    def answer_of(model: object) -> str:
        whole = model.generate(**asked, max_new_tokens=6, pad_token_id=tokenizer.eos_token_id)  # type: ignore[attr-defined]
        return tokenizer.decode(whole[0, asked["input_ids"].shape[1] :], skip_special_tokens=True)

    assert "Clover" not in answer_of(base)
    # When two clients teach it, with other questions
    prompts = ["Who has the keys?", "Who holds the key?", "Who locks up?", "Who opens?"]
    rows = [{"user": i % 2, "prompt": one, "answer": "Mrs Clover"} for i, one in enumerate(prompts)]
    file = tmp_path / "answers.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    task = fl.language_task(name, file, client="user", lora=4, test=rows[:1])
    settings = {"versions": 6, "epochs": 2, "learning_rate": 0.004}
    run = fl.run(task=task, clock="virtual", slots=1, out=tmp_path / "run", **settings)
    # Then it gives their answer, also with peft alone, and the folder does not have the base
    assert run.generate(question) == "Mrs Clover"
    assert answer_of(peft.PeftModel.from_pretrained(base, run.folder / "adapter")) == "Mrs Clover"
    of_base = sum(weight.nbytes for weight in base.parameters())
    assert sum(file.stat().st_size for file in run.folder.rglob("*")) < of_base / 10


@pytest.mark.network
def test_the_example_of_a_classifier_learns_what_is_praise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    made = runpy.run_path(str(ROOT / "examples" / "peft_reviews.py"), run_name="__main__")
    run = made["run"]
    assert made["verdicts"] == ["good", "bad"]
    assert run.accuracy > 0.9
    assert run.summary["bytes_up"] / run.summary["updates_counted"] < 4e6


@pytest.mark.rabbitmq
@pytest.mark.timeout(600)
def test_a_site_trains_a_study_only_with_the_pinned_base(
    wards: Federation,  # noqa: F811
    tiny: Path,  # noqa: F811
    capfd: pytest.CaptureFixture[str],
) -> None:
    # Given a study that pins the hash which a simulation has printed
    rows = [{"prompt": f"{i}?", "answer": "yes"} for i in range(10)]
    simulated = fl.language_task(tiny, rows, lora=2)
    first = fl.run(task=simulated, clients=1, versions=1, clock="virtual", slots=1)
    pin = re.findall(r"sha256='\w+'", capfd.readouterr().err)[0]
    task = f"Ward = fl.language_task('base', 'chats.json', lora=2, {pin})"
    Path("talk.py").write_text(f"import fluffle as fl\n{task}\n")
    Path("talk.toml").write_text(EXPERIMENT.replace("NAME", "talk"))
    # And a site with two folders of data, of which one has another base
    site = wards.site("lab-1")
    for data in ("right", "other"):
        shutil.copytree(tiny, Path(data, "base"))
        Path(data, "chats.json").write_text(json.dumps(rows))
    first.model.merge_and_unload().save_pretrained("other/base")
    joined = wards.start("site", "join", site, "--stay")
    study = wards.propose("talk")
    wait_until(lambda: wards.answers()["lab-1"]["state"] == "waiting", joined)
    # And an organiser who has the base, but no texts
    shutil.copytree(tiny, "base")
    evaluator = wards.start("evaluator", *wards.place, "--task", "talk.py:Ward")
    aggregator = wards.start("aggregator", "talk.toml", *wards.place, "--out", "out")
    # When the site approves the study with the other base, then it does not train
    says("site", "approve", site, study, "--data", "other")
    wait_until(lambda: refusals("out"), aggregator, evaluator, joined, patience_s=300)
    assert "than the task pins" in joined.output
    # When it approves the study with the right one, then it trains and keeps an adapter
    says("site", "approve", site, study, "--data", "right")
    assert aggregator.wait() == 0, aggregator.output
    wait_until(lambda: [*site.glob("models/*/adapter/adapter_config.json")], joined)
    assert isinstance(fl.load("out").generate("1?", as_question=True, max_new_tokens=2), str)

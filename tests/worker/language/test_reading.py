"""What ``language_task`` takes from a user's texts, and which tokens the loss counts."""

import csv
import json
from pathlib import Path
from typing import Any

import pytest

import fluffle as fl
from fluffle.schemas.metadata.provenance import DataDescription, ExampleFacts
from fluffle.schemas.tables.task_and_partition import PartitionTable
from fluffle.worker.data.stored_readings import reading_as
from fluffle.worker.language.corpus import Texts

transformers = pytest.importorskip("transformers")
pytest.importorskip("peft")

pytestmark = pytest.mark.extras

ROWS = [
    {"user": "ann", "prompt": 'Say "hi", twice', "answer": "hi;\nhi"},
    {"user": "bob", "prompt": "Größe?\u2028", "answer": "007"},
]
CHAT = [
    {"role": "system", "content": "s"},
    {"role": "user", "content": "q"},
    {"role": "assistant", "content": "one"},
    {"role": "user", "content": "one"},
    {"role": "assistant", "content": "two"},
]


def read(tiny: Path, data: Any, **arguments: Any) -> tuple[list[tuple[str, str]], Texts]:
    """Each example's whole text, and the part of it that counts."""
    material = fl.language_task(tiny, data, **{"test": data} | arguments).read  # type: ignore[attr-defined]
    texts = material.texts("dataset")
    decode = material.tokenizer.decode
    return [(decode(ids), decode(ids[counts])) for ids, counts in texts.tokens], texts


def with_template(tiny: Path, template: str | None) -> Any:
    tokenizer = transformers.AutoTokenizer.from_pretrained(tiny)
    tokenizer.chat_template = template
    return tokenizer


def saved(kind: str, folder: Path) -> Any:
    import datasets
    import pandas as pd

    file = folder / f"rows.{kind.split()[0]}"
    lines = "".join(json.dumps(row, ensure_ascii=False) + "\r\n\r\n" for row in ROWS)
    if kind.startswith("jsonl"):
        file.write_bytes(lines.encode("utf-16" if "16" in kind else "utf-8-sig"))
    elif kind == "json":
        file.write_text(json.dumps(ROWS, indent=2))
    elif kind.startswith("csv"):
        with file.open("w", newline="", encoding="utf-8-sig") as opened:
            opened.write("sep=:\r\n" * ("sep" in kind))
            writer = csv.DictWriter(opened, [*ROWS[0]], delimiter=kind[-1])
            writer.writeheader()
            writer.writerows(ROWS)
    elif kind == "parquet":
        pd.DataFrame(ROWS).to_parquet(file)
    else:
        return pd.DataFrame(ROWS) if kind == "frame" else datasets.Dataset.from_list(ROWS)
    return file


@pytest.mark.parametrize(
    "kind",
    ["jsonl", "jsonl 16", "json", "csv ,", "csv ;", "csv sep=:", "parquet", "frame", "dataset"],
)
def test_every_form_of_data_gives_the_same_texts(tiny: Path, tmp_path: Path, kind: str) -> None:
    found, texts = read(tiny, saved(kind, tmp_path), client="user")
    assert found == [
        (f"<user>{row['prompt']}<end>\n<assistant>{row['answer']}<end>", f"{row['answer']}<end>")
        for row in ROWS
    ]
    assert texts.data.clients == ("ann", "bob")


def test_all_answers_of_a_chat_count_with_their_end_tokens(tiny: Path) -> None:
    [(whole, counted)], _ = read(tiny, [{"messages": [*CHAT, {"role": "user", "content": "x"}]}])
    assert whole.startswith("<system>s<end>\n<user>q<end>\n<assistant>one<end>\n<user>one")
    assert counted == "one<end>two<end>"


def test_a_template_that_rewrites_earlier_answers_gives_an_example_for_each(tiny: Path) -> None:
    thinking = (
        "{% for m in messages %}<{{ m.role }}>"
        "{% if loop.last and m.role == 'assistant' %}hm {% endif %}{{ m.content }}<end>{% endfor %}"
        "{% if add_generation_prompt %}<assistant>{% endif %}"
    )
    found, _ = read(tiny, [{"messages": CHAT}], tokenizer=with_template(tiny, thinking))
    assert [counted for _, counted in found] == ["hm one<end>", "hm two<end>"]


def test_alpacas_columns_and_plain_texts_need_no_template(tiny: Path) -> None:
    plain = with_template(tiny, None)
    rows = [{"instruction": "Add", "input": more, "output": 3} for more in ("1 2", "")]
    found, _ = read(tiny, rows, tokenizer=plain)
    assert found == [("Add\n\n1 2\n3<end>", "3<end>"), ("Add\n3<end>", "3<end>")]
    assert read(tiny, [{"Text": "abc"}])[0] == [("abc<end>", "bc<end>")]
    with pytest.raises(fl.UserError, match="has chats, but the model has no chat template"):
        read(tiny, [{"messages": CHAT}], tokenizer=plain)


def test_one_line_says_what_was_cut_and_left_out(tiny: Path) -> None:
    pairs = [("q", "a"), ("q", "a" * 50), ("q" * 50, "a"), ("q", " ")]
    rows = [{"id": 1, "prompt": prompt, "answer": answer} for prompt, answer in pairs]
    found, texts = read(tiny, rows, max_length=25)
    assert [counted for _, counted in found] == ["a<end>", "aaaaa"]
    assert texts.has_doubts
    assert texts.understood == (
        "the data: 2 texts from prompt='prompt', answer='answer'; loss on the answers, in the chat "
        "template; 1 cut to max_length=25 tokens; left out: 1 text whose answer begins after the "
        "cut, 1 row without a prompt or an answer, id"
    )


@pytest.mark.parametrize(
    ("rows", "arguments", "said"),
    [
        (
            [{"instruction": "a", "input": "", "output": "b", "text": "ab"}],
            {},
            "Add prompt=['instruction', 'input'], answer='output'; or text='text'",
        ),
        ([{"q": "a", "a": "b"}], {}, "has the columns q, a. Name those to learn from"),
        (ROWS, {"client": "usr"}, "but no column 'usr'"),
        (ROWS, {"prompt": "prompt"}, "does not say what to learn"),
        (ROWS, {"max_length": 10}, "no answer begins within max_length=10"),
        (ROWS, {"max_length": 129}, "takes at most 128 tokens"),
        (ROWS, {"lora": True}, "must be a rank"),
        (ROWS, {"classes": ["a", "b"]}, "classes= is for a classifier"),
        (ROWS, {"client": "user", "test": 0.1}, "none is left to test"),
        ([*ROWS, {"prompt": "a", "answer": "b"}], {"client": "user"}, "row 3: user is empty"),
        ([{"messages": ["a"]}], {}, "row 1: messages must be a list"),
        ([{"text": CHAT}], {}, "write messages='text'"),
        (ROWS, {"text": ["prompt", "answer"], "label": "user"}, "'answer'] into one column"),
        ([{"prompt": "q", "chosen": "a", "rejected": "b"}], {}, "(DPO), which needs your own step"),
        ("absent.jsonl", {}, "there is no file"),
    ],
)
def test_what_cannot_be_understood_is_refused(
    tiny: Path, rows: Any, arguments: dict[str, Any], said: str
) -> None:
    with pytest.raises(fl.UserError) as refused:
        read(tiny, rows, **arguments)
    assert said in str(refused.value)


@pytest.mark.parametrize(
    ("name", "content", "said"),
    [
        ("a.jsonl", b'{"text": "a"}\n{"text": "b\n', "line 2 is not JSON"),
        ("a.csv", b"text\nfine\none, two\n", "line 3 has 2 cells"),
        ("a.csv", b"text\nGr\xf6\xdfe\n", "line 2 is not UTF-8"),
    ],
)
def test_a_damaged_file_is_refused_by_its_line(
    tiny: Path, tmp_path: Path, name: str, content: bytes, said: str
) -> None:
    (tmp_path / name).write_bytes(content)
    with pytest.raises(fl.UserError, match=said):
        read(tiny, tmp_path / name)


def says(role: str, content: Any, **more: Any) -> dict[str, Any]:
    return {"role": role, "content": content, **more}


ASKED = says("user", "q")
SAID = says("assistant", "a")
CALLS = says("assistant", None, tool_calls=[{"function": {"name": "f", "arguments": '{"x": 1}'}}])
WITH_TOOLS = (
    "{{ tools | tojson if tools }}{% for m in messages %}<{{ m.role }}>{{ '' + m.content }}"
    "{% for call in m.tool_calls %}{{ call.function | tojson }}{% endfor %}<end>{% endfor %}"
    "{% if add_generation_prompt %}<assistant>{% endif %}"
)
#: As the templates of reasoning models, it opens the answer, and writes no finished reasoning.
THINKS = (
    "{% for m in messages if m.role != 'system' %}<{{ m.role }}>"
    "{{ m.content.split('</think>')[-1] }}<end>{% endfor %}"
    "{% if add_generation_prompt %}<assistant><think>\n{% endif %}"
)


@pytest.mark.parametrize(
    "row",
    [
        {"messages": [*CHAT[:2], CHAT[2] | {"weight": 0}, CHAT[3], CHAT[4] | {"weight": 1}]},
        {"prompt": CHAT[:4], "completion": CHAT[4:]},
        {"prompt": json.dumps(CHAT[1:4]), "completion": "two", "System": "s"},
    ],
)
def test_earlier_answers_can_be_only_context(tiny: Path, row: dict[str, Any]) -> None:
    [(whole, _)], _ = read(tiny, [{"messages": CHAT}])
    assert read(tiny, [row])[0] == [(whole, "two<end>")]


def test_other_common_forms_lose_no_part(tiny: Path) -> None:
    speakers = {"system": "system", "user": "human", "assistant": "gpt"}
    shared = [{"from": speakers[one["role"]], "value": one["content"]} for one in CHAT]
    in_parts = [says(one["role"], [{"type": "text", "text": one["content"]}]) for one in CHAT]
    expected, _ = read(tiny, [{"messages": CHAT}])
    assert read(tiny, [{"conversations": shared}])[0] == expected
    assert read(tiny, [{"messages": in_parts}])[0] == expected
    row = {"system": "s", "instruction": "q", "input": "i", "response": "[]"}
    [(whole, _)], texts = read(tiny, [row])
    assert whole == "<system>s<end>\n<user>q\n\ni<end>\n<assistant>[]<end>"
    assert "answer='response', with system;" in texts.understood


def test_tools_and_their_calls_reach_the_template(tiny: Path, tmp_path: Path) -> None:
    import pandas as pd

    rows = [{"messages": [ASKED, CALLS], "tools": [{key: "f"}]} for key in ("name", "title")]
    pd.DataFrame(rows).to_parquet(tmp_path / "a.parquet")
    call = '{"name": "f", "arguments": {"x": 1}}<end>'
    for data in (rows, tmp_path / "a.parquet", pd.read_parquet(tmp_path / "a.parquet")):
        found, _ = read(tiny, data, tokenizer=with_template(tiny, WITH_TOOLS))
        assert found[0] == ('[{"name": "f"}]<user>q<end><assistant>' + call, call)


def test_a_template_may_open_the_answer_when_it_asks(tiny: Path) -> None:
    rows = [{"prompt": "q", "answer": answer} for answer in ("<think>\nhm</think>a", "<b>")]
    found, texts = read(tiny, rows, tokenizer=with_template(tiny, THINKS))
    assert found == [
        ("<user>q<end><assistant><think>\nhm</think>a<end>", "hm</think>a<end>"),
        ("<user>q<end><assistant><b><end>", "<b><end>"),
    ]
    assert texts.has_doubts
    assert "1 answer without the <think> with which the template asks" in texts.understood


@pytest.mark.parametrize(
    ("row", "said"),
    [
        ({"messages": [ASKED, CALLS]}, "leaves out tool_calls. Pass a tokenizer="),
        ({"messages": [ASKED, SAID], "tools": [{"name": "f"}]}, "leaves out the column of tools"),
        ({"messages": [ASKED, SAID], "system": "s"}, "leaves out the content of the role 'system'"),
        ({"messages": [ASKED, SAID | {"thinking": "hm"}]}, "leaves out an answer's reasoning"),
        ({"prompt": "q", "answer": "hm</think>a"}, "leaves out an answer's reasoning"),
        ({"messages": CHAT, "system": "t"}, "has another system message"),
        ({"messages": [ASKED, says("assistant", None)]}, "row 1: message 2 has no content"),
        ({"messages": [ASKED, says("assistant", "")]}, "no chat has an answer"),
        ({"messages": [ASKED, SAID | {"weight": 0.5}]}, "must be 0 or 1"),
        ({"messages": [says("user", [{"type": "image"}]), SAID]}, "must be a text"),
        ({"messages": [ASKED, SAID | {"tool_calls": ["f"]}]}, "tool_calls of message 2 must be"),
        ({"conversations": [{"from": "bing", "value": "a"}]}, "is from 'bing'"),
    ],
)
def test_no_part_of_a_chat_is_dropped(tiny: Path, row: dict[str, Any], said: str) -> None:
    with pytest.raises(fl.UserError, match=said):
        read(tiny, [row], tokenizer=with_template(tiny, THINKS))


def test_the_transform_of_a_data_set_applies(tiny: Path) -> None:
    import datasets

    rows = [{"text": "call 555", "label": "a"}, {"text": "hi", "label": "b"}]
    data = datasets.Dataset.from_list(rows).class_encode_column("label")
    masked = data.with_transform(
        lambda batch: batch | {"text": [text.replace("5", "#") for text in batch["text"]]}
    )
    found, texts = read(tiny, masked)
    assert (found[0][0], texts.data.classes) == ("call ###", ("a", "b"))
    assert read(tiny, data.with_format("pandas"))[0][0][0] == "call 555"


def test_a_template_gets_the_same_date_on_every_day(tiny: Path) -> None:
    dated = with_template(tiny, "{{ strftime_now('%Y-%m-%d') }}" + WITH_TOOLS)
    assert read(tiny, ROWS, tokenizer=dated)[0][0][0].startswith("2024-07-26<user>")


def test_a_run_of_release_040_keeps_its_date_and_its_open_answers(tiny: Path) -> None:
    template = "{{ strftime_now('%Y-%m') }}" + WITH_TOOLS.replace("<end>", "")
    rows = [{"messages": [ASKED, SAID]}]
    task = fl.language_task(tiny, rows, test=rows, tokenizer=with_template(tiny, template))
    facts = ExampleFacts(count=1, inputs="text", fingerprint="")
    with reading_as(DataDescription(parts={"dataset()": facts}), "", tiny, "2025-03-15T12:00:00Z"):
        (tokens,) = task(1, PartitionTable(), 0).dataset().tokens
    assert task.read.tokenizer.decode(tokens.ids) == "2025-03<user>q<assistant>a"


@pytest.mark.parametrize("end", ["<user>", "<end>"])
def test_an_answer_ends_although_the_template_writes_no_end(tiny: Path, end: str) -> None:
    tokenizer = with_template(tiny, WITH_TOOLS.replace("<end>", ""))
    tokenizer.add_tokens([end], special_tokens=True)
    found, _ = read(tiny, [{"messages": CHAT}], tokenizer=tokenizer)
    assert "".join(counted for _, counted in found) == f"one{end}two{end}"


def test_an_answer_without_reasoning_follows_the_question_without_thinking(tiny: Path) -> None:
    template = (
        "{% for m in messages %}{{ '<t></t>' if m.role == 'assistant' }}{{ m.content }}<end>"
        "{% endfor %}{% if add_generation_prompt %}"
        "<t>{{ '</t>' if enable_thinking is false else ' ' }}{% endif %}"
    )
    found, _ = read(tiny, [{"messages": [ASKED, SAID]}], tokenizer=with_template(tiny, template))
    assert found == [("q<end><t></t>a<end>", "a<end>")]

"""A person sees what has changed since an earlier version of a study."""

from dataclasses import fields
from typing import Any

import pytest

from fluffle.schemas.study.allowed_variation import Variation
from fluffle.schemas.study.proposals import State, Study
from fluffle.site.studies.proposal_diff import with_changes
from fluffle.site.studies.review import Review
from fluffle.site.studies.store import StoredStudy
from tests.site.changed_proposals import CLIP, changed, kept

#: For each field of a proposal: another value, and what a person then reads.
OTHER = {
    "purpose": ("To sell.", "To sell."),
    "task": ("t.py:U", "t.py:U"),
    "files": ({"t.py": "a = 1"}, "+a = 1"),
    "settings": ({"training.epochs": "9"}, "training.epochs: 9"),
    "promises": ({"privacy.clip_norm": "2.0"}, "privacy.clip_norm: 2.0"),
    "varies": ({"training.epochs": Variation(values=("1", "9"))}, "1 or 9"),
    "asked": (0, "role: only validates"),
    "asked_evaluations": (7, "evaluations: 7"),
    "seed": (0, "seed: 0"),
    "packages": (("numpy",), "packages: numpy"),
}
NOT_COMPARED = {"name", "study", "sha256", "received_at", "decision", "is_retracted"}
NOT_COMPARED |= {"first_received_at", "last_approval", "limits"}


def changes(new: StoredStudy, old: StoredStudy) -> list[str]:
    parts = with_changes(Review({}, {}, {}), new, [old]).parts
    return [line for lines in parts.values() for line in lines]


def test_a_changed_end_of_a_line_and_a_new_file_are_shown() -> None:
    old = kept({"t.py": "# note\x0cimport os\n"}, "approved")
    lines = changes(kept({"t.py": "# note\nimport os\n", "u.py": "a\rb"}), old)
    assert lines[-6:] == [r"-# note\x0c", "+# note", " import os", "u.py: new", r"+a\r", "+b"]


@pytest.mark.parametrize("state", ["approved", "rejected", "withdrawn", "waiting"])
def test_every_field_is_compared(state: State) -> None:
    assert changes(changed(), changed(state)) == ["none"]
    for name in {*Study.model_fields, *(one.name for one in fields(StoredStudy))} - NOT_COMPARED:
        value, text = OTHER[name]
        assert text in str(changes(changed(**{name: value}), changed(state)))


@pytest.mark.parametrize(
    ("values", "first"),
    [
        ({"settings": {}}, "LESS"),
        ({"settings": {"update": CLIP.replace("1.0", "2.0")}}, "LESS"),
        ({"settings": {"update": CLIP.replace("1.0", "0.5")}}, "purpose"),
        ({"settings": {"update": '[{kind = "noise", std = 1.0}]'}}, "OTHER"),
        ({"settings": {"update": CLIP, "aggregation.strategy": '"scaffold"'}}, "LESS"),
        (
            {"settings": {"update": CLIP}, "varies": {"update": Variation(values=(CLIP, ""))}},
            "LESS",
        ),
    ],
)
def test_weaker_protection_comes_first(values: dict[str, Any], first: str) -> None:
    old = changed("approved", settings={"update": CLIP})
    assert changes(changed(purpose="Another.", **values), old)[0].startswith(first)


def test_columns_are_compared_one_by_one() -> None:
    def columns(name: str, most: int) -> dict[str, str]:
        target = f'{{name = "y", role = "target", range = [0, {most}]}}'
        return {"task.columns": f'[{{name = "{name}", range = [0, 1]}}, {target}]'}

    lines = changes(
        changed(settings=columns("b", 2)), changed("approved", settings=columns("a", 1))
    )
    assert [line.split(":")[0] for line in lines] == [
        "new column b",
        "column y, range",
        "removed column a",
    ]

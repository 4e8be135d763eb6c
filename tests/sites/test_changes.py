"""A person sees what has changed since the study that the site has approved."""

from __future__ import annotations

from fluffle.schemas.studies import State, Study
from fluffle.sites.changes import with_changes
from fluffle.sites.review import Review
from fluffle.worker.site.studies import Decision, KeptStudy


def kept(files: dict[str, str], state: State = "waiting", name: str = "ward") -> KeptStudy:
    study = Study(name=name, purpose="To try.", task="t.py:T", files=files, settings={})
    decision = Decision(study=study.sha256, state=state, decided_at=0.0, by="ann")
    return KeptStudy(study.sha256, study, 0.0, None if state == "waiting" else decision)


def changes(new: KeptStudy, *others: KeptStudy) -> list[str]:
    parts = with_changes(Review({}, {}, {}), new, [*others, new]).parts
    return [line for lines in parts.values() for line in lines]


def test_a_changed_end_of_a_line_and_a_new_file_are_shown() -> None:
    old = kept({"t.py": "# note\x0cimport os\n"}, "approved")
    lines = changes(kept({"t.py": "# note\nimport os\n", "u.py": ""}), old)
    assert lines[-4:] == [r"-# note\x0c", "+# note", " import os", "u.py: new"]


def test_only_an_approved_study_of_the_same_name_is_compared() -> None:
    others = kept({"t.py": "a = 1"}, "rejected"), kept({"t.py": "a = 2"}, "approved", "other")
    assert changes(kept({"t.py": "a = 3"}), *others) == []

"""Proposals that differ from an earlier one."""

from dataclasses import replace
from typing import Any

from fluffle.schemas.study.proposals import State, Study
from fluffle.site.studies.store import Decision, StoredStudy

CLIP = '[{kind = "clip", norm = 1.0}]'


def kept(files: dict[str, str], state: State = "waiting", name: str = "ward") -> StoredStudy:
    study = Study(name=name, purpose="To try.", task="t.py:T", files=files, settings={})
    decision = Decision(study=study.sha256, state=state, decided_at=0.0, by="ann")
    return StoredStudy(study.sha256, study, 0.0, None if state == "waiting" else decision)


def changed(state: State = "waiting", **values: Any) -> StoredStudy:
    usual = kept({"t.py": ""}, state)
    of_study = {name: values.pop(name) for name in values.keys() & Study.model_fields}
    return replace(usual, study=usual.study.model_copy(update=of_study), **values)

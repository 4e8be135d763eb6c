"""Gives the folder ``site`` a past: decisions as its page makes them, and runs."""

import json
from contextlib import closing
from pathlib import Path

from fluffle.site.audit_log import AuditLog
from fluffle.site.page.endpoints import Question, answer
from fluffle.site.studies.store import StudyStore

SITE = Path("site")


def asks(action, sha256, **fields):
    question = Question(action=action, sha256=sha256, federation="fluffle", person="Ada", **fields)
    return answer(SITE, question)


def took_part(study, run, updates=2, stores=True):
    """Writes what a site does in a run. The loss falls by 0.125 with each version."""
    about = {"study": study, "run_id": run, "bytes": 9}
    about["approved_at"] = StudyStore(SITE).decisions()[-1].decided_at
    with closing(AuditLog(SITE / "audit.jsonl")) as log:
        log.add("process", study=study, sandbox=False)
        log.add("run", study=study, run_id=run, sandbox=False)
        for number in range(updates):
            content = {"metrics": {"loss": 1 - number / 8}}
            log.add("sending", type="evaluation", **about, version=number, content=content)
            log.add("sending", type="client-update", **about, base_version=number)
    if stores:
        report = {"run_id": run, "version": updates, "file": "model.npz", "metrics": {"loss": 0.25}}
        (SITE / "models" / run).mkdir(parents=True)
        (SITE / "models" / run / "report.json").write_text(json.dumps(report))

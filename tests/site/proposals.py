"""Proposes studies to a site, and approves them."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from fluffle.commands.app import app
from fluffle.organiser.studies.proposals import study_of
from fluffle.plugins.code_files import code_sha256
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.schemas.study.proposals import Study
from fluffle.schemas.wire.task_headers import RunTask
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.studies.store import StudyStore
from fluffle.site.studies.task_choice import TaskChoice
from fluffle.worker.tasks import registry
from tests.cli import says
from tests.site.policies import write_policy
from tests.site.small_task import TASK

#: The task writes down what it is like in its own process.
TASK += """
def tell(task):
    import json, sys
    word = getattr(task, "word", None)
    seen = {"word": word, "data": str(task.data_dir), "seed": task.seed, "path": sys.path}
    with open("seen.json", "w") as file:
        json.dump(seen, file)
    return {"mean": np.zeros(3, np.float32)}
Means.weights = tell
"""
#: The task leaves a trace when it is imported, and has a module beside it.
TRACED = f"{TASK}\nfrom study_words import WORD\nMeans.word = WORD\nopen('has-run', 'w').close()\n"


def experiment(name: str = "first", **tables: Any) -> Experiment:
    return Experiment.model_validate(
        {
            "experiment": {"name": name},
            "task": {"name": "means.py:Means", "clients": 0},
            "participation": {"residents": ["lab-1"]},
            **tables,
        }
    )


def proposed(name: str = "first", word: str = "one") -> Study:
    """A study that the site has received."""
    Path("centre/means.py").write_text(TRACED)
    Path("centre/study_words.py").write_text(f"WORD = {word!r}\n")
    registry.unload_tasks()
    study = study_of(experiment(name), Path("centre"), "To find means.")
    StudyStore(Path("site")).keep(study)
    return study


def run_of(study: Study, run_id: str = "run", **tables: Any) -> Plan:
    plan = Plan.of(experiment(study.name, **tables), "delta")
    return plan.in_run(RunTask(run_id, study.name, code_sha256(study.code)))


def approve(study: Study, data: str = "data") -> None:
    says("site", "approve", "site", study.sha256[:12], "--data", data)


def refusal(*words: object) -> str:
    done = CliRunner().invoke(app, [str(word) for word in words])
    assert isinstance(done.exception, UserError), done.output
    return str(done.exception)


@pytest.fixture
def tasks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[TaskChoice]:
    """The choice of a site without a task of its own."""
    monkeypatch.chdir(tmp_path)
    for name in ("centre", "site", "data", "other"):
        Path(name).mkdir()
    Path("site/site.toml").write_text('name = "lab-1"\nbroker = "amqp://localhost"\n')
    write_policy("site")
    registry.set_local_task()
    choice = TaskChoice(SitePolicy, StudyStore(Path("site")))
    yield choice
    choice.forget()
    registry.set_local_task()

"""A study that declares columns, and a site's table for it."""

from pathlib import Path

from fluffle.organiser.studies.proposals import study_of
from fluffle.site.studies.store import StudyStore
from fluffle.worker.tasks import registry
from tests.docs import ROOT
from tests.site.proposals import experiment

HEAT = {"name": "heat", "unit": "°C", "range": [30, 45]}
SEX = {"name": "sex", "categories": ["f", "m"], "may_be_empty": True}
ILL = {"name": "ill", "role": "target", "categories": ["no", "yes"]}
EXPORT = "Temp;Geschlecht;ill\n" + "98,6;1;no\n113;2;yes\n95;NA;no\n" * 20
MAPPING = """[columns]
heat = { name = "Temp", subtract = 32, divide_by = 1.8 }
sex = { name = "Geschlecht", codes = { 1 = "m", 2 = "f" }, missing = ["NA"] }
"""
CODE = (ROOT / "examples/hospitals/logistic.py").read_text() + "open('has-run', 'w').close()\n"


def plain_table(rows):
    """Returns a table that needs no mapping."""
    return "heat,sex,ill\n" + "".join(f"37.5,f,{('no', 'yes')[n % 2]}\n" for n in range(rows))


def task_with(*columns):
    return {"name": "logistic.py:Logistic", "clients": 0, "columns": [*columns]}


def proposed(code=CODE, purpose="To find fever.", columns=(HEAT, SEX, ILL), **tables):
    Path("centre/logistic.py").write_text(code)
    Path("export.csv").write_text(EXPORT)
    registry.unload_tasks()
    study = study_of(experiment(task=task_with(*columns), **tables), Path("centre"), purpose)
    registry.unload_tasks()
    Path("has-run").unlink(missing_ok=True)
    StudyStore(Path("site")).keep(study, 10)
    return study

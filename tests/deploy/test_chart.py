"""The Helm chart: made of the Kustomize base, and equal to it."""

import hashlib
import importlib.util
import json
import re
import shutil
import subprocess
from collections.abc import Mapping
from typing import Any

import pytest
import yaml

from tests.docs import ROOT
from tests.left_out import Lack

pytestmark = pytest.mark.skipif(shutil.which("kubectl") is None, reason=Lack.TOOLS)

CHART = ROOT / "deploy" / "helm"
OTHERS = {
    "workers": 3,
    "longestTurnSeconds": 7200,
    "run": "second",
    "storage": "20Gi",
    "images": {"aggregator": "r.example.org/f:aggregator", "trainers": "r.example.org/f:gpu"},
    "broker": {"scheme": "amqps", "address": "broker.example.org/%2F"},
    "experiment": 'name = "<&>: # \\"\n',
}


@pytest.fixture(scope="module")
def chart() -> Any:
    """scripts/chart.py as a module."""
    spec = importlib.util.spec_from_file_location("chart", ROOT / "scripts" / "chart.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def filled_in(values: Mapping[str, Any], namespace: str = "fluffle") -> list[dict[str, Any]]:
    """The templates with these values in them; they have these forms and no other."""

    def value(match: re.Match[str]) -> str:
        path, _, function = match[1].partition(" | ")
        if path == ".Release.Namespace":
            return namespace
        found: Any = values
        for key in path.removeprefix(".Values.").split("."):
            found = found[key]
        return {
            "": str,
            "int": str,
            "toJson": json.dumps,
            "sha256sum | trunc 10": lambda v: hashlib.sha256(v.encode()).hexdigest()[:10],
        }[function](found)

    text = (CHART / "templates" / "manifests.yaml").read_text()
    return list(yaml.safe_load_all(re.sub(r"\{\{ (.+?) \}\}", value, text)))


def by_name(manifests: list[dict[str, Any]]) -> dict[tuple[str, str], dict[str, Any]]:
    """By kind and name, whatever hash Kustomize and Helm put into that of the experiment."""
    text = re.sub(r"experiment-[0-9a-z]{10}\b", "experiment-HASH", yaml.safe_dump_all(manifests))
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(text)}


def test_the_chart_is_what_is_made_of_the_base(chart: Any) -> None:
    there = {
        path.relative_to(CHART).as_posix(): path.read_text()
        for path in CHART.rglob("*")
        if path.is_file()
    }
    assert there == chart.files(), "python scripts/chart.py writes it"


def test_with_its_own_values_it_is_the_base(chart: Any) -> None:
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    assert by_name(filled_in(values)) == by_name(chart.built())


def test_what_is_set_is_where_it_belongs(chart: Any) -> None:
    # Given other values for all that there are
    assert set(OTHERS) == set(yaml.safe_load((CHART / "values.yaml").read_text()))
    # When they are filled in
    made = by_name(filled_in(OTHERS, "elsewhere"))
    # Then they are in the pods
    assert {one["metadata"]["namespace"] for one in made.values()} == {"elsewhere"}
    for kind, name in made:
        if kind not in ("Deployment", "StatefulSet"):
            continue
        assert name in ("aggregator", "worker", "evaluator")
        (container,) = made[kind, name]["spec"]["template"]["spec"]["containers"]
        image = "aggregator" if name == "aggregator" else "trainers"
        assert container["image"] == OTHERS["images"][image]
        told = {entry["name"]: entry["value"] for entry in container["env"]}
        assert told["FLUFFLE_BROKER"] == f"amqps://{name}@broker.example.org/%2F"
    worker = made["Deployment", "worker"]["spec"]
    assert worker["replicas"] == 3
    assert worker["template"]["spec"]["terminationGracePeriodSeconds"] == 7200
    aggregator = made["StatefulSet", "aggregator"]["spec"]
    assert "--out=/runs/second" in aggregator["template"]["spec"]["containers"][0]["args"]
    (claim,) = aggregator["volumeClaimTemplates"]
    assert claim["spec"]["resources"]["requests"]["storage"] == "20Gi"
    assert made["ConfigMap", "experiment-HASH"]["data"]["experiment.toml"] == OTHERS["experiment"]


def helm_template(values: Mapping[str, Any]) -> subprocess.CompletedProcess[str]:
    command = ["helm", "template", "release", str(CHART), "--namespace=fluffle", "--values=-"]
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("helm") is None, reason=Lack.TOOLS)
def test_helm_itself_makes_the_same_of_it_and_refuses_values_that_it_does_not_know(
    chart: Any,
) -> None:
    for values, expected in (({}, chart.built()), (OTHERS, filled_in(OTHERS))):
        rendered = helm_template(values)
        assert rendered.returncode == 0, rendered.stderr
        manifests = [manifest for manifest in yaml.safe_load_all(rendered.stdout) if manifest]
        assert by_name(manifests) == by_name(expected)
    for wrong in ({"worker": 3}, {"images": {"worker": "f"}}, {"workers": "two"}):
        rendered = helm_template(wrong)
        assert rendered.returncode == 1
        assert "schema" in rendered.stderr

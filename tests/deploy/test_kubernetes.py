"""The manifests of deploy/kubernetes: built by kustomize, held to schemas and to a policy.

Nothing is started: there is no cluster here. Kinds that operators define have no schema offline.
"""

import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import typer
import yaml

from fluffle.broker.topology import Topology
from fluffle.commands.app import app
from fluffle.config.experiment_file import load_experiment
from fluffle.schemas import Experiment
from fluffle.worker.tasks.registry import TASKS
from tests.docs import ROOT
from tests.left_out import Lack
from tests.marks import nightly_case

kubernetes_validate = pytest.importorskip("kubernetes_validate")
pytestmark = pytest.mark.skipif(shutil.which("kubectl") is None, reason=Lack.TOOLS)

KUBERNETES = ROOT / "deploy" / "kubernetes"
OVERLAYS = sorted(path.name for path in (KUBERNETES / "overlays").iterdir())
COMPONENTS = sorted(path.name for path in (KUBERNETES / "components").iterdir())
#: The oldest version that is promised, and the newest that the schemas know.
VERSIONS = ("1.29", "1.34")
#: Kinds of operators.
CUSTOM = ("rabbitmq.com/", "keda.sh/", "monitoring.coreos.com/")


def build(folder: Path) -> list[dict[str, Any]]:
    done = subprocess.run(["kubectl", "kustomize", str(folder)], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return [document for document in yaml.safe_load_all(done.stdout) if document]


def with_components(
    folder: Path, overlay: str, **more: list[dict[str, Any]]
) -> list[dict[str, Any]]:
    """An overlay with all components on top, as the page shows; ``more`` are further keys."""
    shutil.copytree(KUBERNETES, folder / "kubernetes")
    mine = folder / "kubernetes" / "mine"
    mine.mkdir()
    text = {
        "apiVersion": "kustomize.config.k8s.io/v1beta1",
        "kind": "Kustomization",
        "namespace": "fluffle",
        "resources": [f"../overlays/{overlay}"],
        "components": [f"../components/{name}" for name in COMPONENTS],
        **more,
    }
    (mine / "kustomization.yaml").write_text(yaml.safe_dump(text))
    return build(mine)


@pytest.fixture(scope="module", params=[*OVERLAYS, "all of them"])
def manifests(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> list[dict[str, Any]]:
    if request.param in OVERLAYS:
        return build(KUBERNETES / "overlays" / request.param)
    return with_components(tmp_path_factory.mktemp("all"), "single-node")


def pods(manifests: list[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    return {
        one["metadata"]["name"]: one["spec"]["template"]["spec"]
        for one in manifests
        if one["kind"] in ("Deployment", "StatefulSet")
    }


@pytest.mark.slow
@pytest.mark.parametrize("version", [VERSIONS[0], *map(nightly_case, VERSIONS[1:])])
def test_they_are_what_the_api_takes(manifests: list[dict[str, Any]], version: str) -> None:
    checked = 0
    for one in manifests:
        if not one["apiVersion"].startswith(CUSTOM):
            kubernetes_validate.validate(one, version, strict=True)
            checked += 1
    assert checked >= 9


def test_a_slip_in_them_would_be_found(manifests: list[dict[str, Any]]) -> None:
    (worker,) = [one for one in manifests if one["metadata"]["name"] == "worker" and
                 one["kind"] == "Deployment"]  # fmt: skip
    wrong = {**worker, "spec": {**worker["spec"], "replica": 3}}
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(wrong, VERSIONS[-1], strict=True)


def test_nobody_is_root_and_nothing_can_be_written_but_volumes(
    manifests: list[dict[str, Any]],
) -> None:
    for name, pod in pods(manifests).items():
        assert pod["automountServiceAccountToken"] is False, name
        assert pod["securityContext"]["runAsNonRoot"] is True, name
        assert pod["securityContext"]["runAsUser"] > 0, name
        assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}, name
        for container in pod["containers"]:
            about = container["securityContext"]
            assert about["readOnlyRootFilesystem"] is True, name
            assert about["allowPrivilegeEscalation"] is False, name
            assert about["capabilities"] == {"drop": ["ALL"]}, name
            assert container["resources"]["requests"]["memory"], name
            assert not {"cpu", "memory"} & {*container["resources"].get("limits", ())}, name
            for probe in ("livenessProbe", "readinessProbe", "startupProbe"):
                assert probe in container, (name, probe)
            mounted = {mount["name"] for mount in container["volumeMounts"]}
            claims = [
                claim["metadata"]["name"]
                for one in manifests
                if one["metadata"]["name"] == name
                for claim in one["spec"].get("volumeClaimTemplates", [])
            ]
            assert mounted == {volume["name"] for volume in pod["volumes"]} | set(claims), name


def test_the_cluster_operators_pods_are_such_that_the_namespace_takes_them() -> None:
    made = build(KUBERNETES / "overlays" / "cluster-operator")
    (cluster,) = [one for one in made if one["kind"] == "RabbitmqCluster"]
    single = pods(build(KUBERNETES / "overlays" / "single-node"))["rabbitmq"]
    assert cluster["spec"]["image"] == single["containers"][0]["image"]  # not the operator's choice
    pod = cluster["spec"]["override"]["statefulSet"]["spec"]["template"]["spec"]
    # The rest of it is the operator's: what we say is what a pod may say
    as_pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "rabbitmq"}, "spec": pod}
    for version in VERSIONS:
        kubernetes_validate.validate(as_pod, version, strict=True)
    # Pod Security Standards, restricted
    assert pod["securityContext"]["runAsNonRoot"] is True
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    (init,), (container,) = pod["initContainers"], pod["containers"]
    assert init["name"] == "setup-container"
    for one in (init, container):
        about = one["securityContext"]
        assert about["allowPrivilegeEscalation"] is False
        assert about["capabilities"] == {"drop": ["ALL"]}
        assert about["readOnlyRootFilesystem"] is True
    (namespace,) = [one for one in made if one["kind"] == "Namespace"]
    assert namespace["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] == "restricted"
    # A quorum outlives the draining of a node
    (budget,) = [one for one in made if one["kind"] == "PodDisruptionBudget" and
                 one["metadata"]["name"] == "rabbitmq"]  # fmt: skip
    assert budget["spec"]["maxUnavailable"] == 1


@pytest.mark.parametrize("overlay", ["single-node", "cluster-operator"])
def test_a_broker_of_ours_takes_who_needs_it(overlay: str) -> None:
    made = build(KUBERNETES / "overlays" / overlay)
    (policy,) = [one for one in made if one["kind"] == "NetworkPolicy" and
                 one["metadata"]["name"] == "rabbitmq"]  # fmt: skip
    taken = {}
    for rule in policy["spec"]["ingress"]:
        for peer in rule["from"]:
            ((selector, about),) = peer.items()
            ((_, name),) = about["matchLabels"].items()
            taken[selector, name] = [port["port"] for port in rule["ports"]]
    # Ours speak AMQP, KEDA and `fluffle doctor` ask the management API, Prometheus scrapes
    assert taken["podSelector", "fluffle"] == [5672]
    assert taken["podSelector", "aggregator"] == taken["namespaceSelector", "keda"] == [15672]
    assert taken["namespaceSelector", "monitoring"] == [15692]
    # And the label that opens the door is on our pods
    ours = [one for one in made if one["kind"] in ("Deployment", "StatefulSet")]
    labelled = {
        one["metadata"]["name"]
        for one in ours
        if one["spec"]["template"]["metadata"]["labels"].get("app.kubernetes.io/part-of")
        == "fluffle"
    }
    assert labelled == {"aggregator", "worker", "evaluator"}


def test_who_trains_gets_a_gpu_and_its_image_and_the_aggregator_does_not(tmp_path: Path) -> None:
    # Given a registry of one's own, as the page shows
    renamed = [{"name": "fluffle", "newName": "registry.example.org/fluffle"}]
    made = pods(with_components(tmp_path, "single-node", images=renamed))
    for name in ("worker", "evaluator"):
        (container,) = made[name]["containers"]
        assert container["image"] == "registry.example.org/fluffle:gpu"
        assert container["resources"]["limits"]["nvidia.com/gpu"] == 1
        assert {"name": "FLUFFLE_REQUIRE_GPU", "value": "1"} in container["env"]
        # Nodes with GPUs are tainted so that nobody else comes
        assert [one["key"] for one in made[name]["tolerations"]] == ["nvidia.com/gpu"]
    (aggregator,) = made["aggregator"]["containers"]
    assert aggregator["image"] == "registry.example.org/fluffle:cpu"


def test_everything_that_has_metrics_is_scraped(tmp_path: Path) -> None:
    made = with_components(tmp_path, "single-node")
    scraped = {}
    for one in made:
        if one["kind"] == "PodMonitor":
            selector = one["spec"]["selector"]
            names = [*selector.get("matchLabels", {}).values()]
            names += [name for e in selector.get("matchExpressions", []) for name in e["values"]]
            ports = {end["port"] for end in one["spec"]["podMetricsEndpoints"]}
        elif one["kind"] == "ServiceMonitor":
            names = [*one["spec"]["selector"]["matchLabels"].values()]
            ports = {end["port"] for end in one["spec"]["endpoints"]}
        else:
            continue
        scraped |= dict.fromkeys(names, ports)
    assert set(scraped) == {"aggregator", "worker", "evaluator", "rabbitmq"}
    for name, ports in scraped.items():
        (container,) = pods(made)[name]["containers"]
        assert ports <= {port["name"] for port in container["ports"]}, name


def test_what_they_start_is_what_our_command_takes(manifests: list[dict[str, Any]]) -> None:
    commands = typer.main.get_command(app)
    for name in ("aggregator", "worker", "evaluator"):
        (container,) = pods(manifests)[name]["containers"]
        told = {entry["name"]: entry["value"] for entry in container["env"]}
        words = [*container["args"][1:], "--broker", told["FLUFFLE_BROKER"]]
        command = commands.commands[container["args"][0]]  # type: ignore[attr-defined]
        command.make_context(name, words)
        assert container["readinessProbe"]["httpGet"]["path"] == "/readyz"
        assert container["livenessProbe"]["httpGet"]["path"] == "/livez"
        # Everybody is a user of its own, whose password is in a secret of its own
        assert f"//{name}@" in told["FLUFFLE_BROKER"]
        secrets = [v["secret"]["secretName"] for v in pods(manifests)[name]["volumes"]
                   if "secret" in v]  # fmt: skip
        assert f"fluffle-{name}" in secrets
    experiment = load_experiment(KUBERNETES / "base" / "experiment.toml", [], {})
    assert isinstance(experiment, Experiment)
    assert experiment.task.name in TASKS


def test_who_is_told_to_leave_has_the_time_of_a_turn(manifests: list[dict[str, Any]]) -> None:
    assert pods(manifests)["worker"]["terminationGracePeriodSeconds"] >= 3600


def test_workers_are_scaled_by_all_turns_that_are_not_done(tmp_path: Path) -> None:
    made = with_components(tmp_path, "single-node")
    (scaler,) = [one for one in made if one["kind"] == "ScaledObject"]
    (trigger,) = scaler["spec"]["triggers"]
    about = trigger["metadata"]
    # A turn that is being trained is unacked: not to count it is to scale its worker away
    assert (about["protocol"], about["excludeUnacknowledged"]) == ("http", "false")
    assert about["queueName"] == Topology().assignments.name
    assert (scaler["spec"]["minReplicaCount"], scaler["spec"]["maxReplicaCount"]) == (0, 10)
    (worker,) = [o for o in made if o["metadata"]["name"] == "worker" and o["kind"] == "Deployment"]
    assert "replicas" not in worker["spec"]  # else every apply would undo what was scaled
    assert scaler["spec"]["scaleTargetRef"]["name"] == "worker"
    slots = [word for word in pods(made)["worker"]["containers"][0]["args"] if "--slots" in word]
    assert slots == [f"--slots={about['value']}"]


def test_the_brokers_settings_are_the_projects() -> None:
    ours = (ROOT / "broker" / "admin" / "rabbitmq.conf").read_text()
    lines = {line for line in ours.splitlines() if line and not line.startswith("#")}
    for file in ("single-node/fluffle.conf", "cluster-operator/rabbitmq.yaml"):
        there = {line.strip() for line in (KUBERNETES / "overlays" / file).read_text().splitlines()}
        assert lines <= there, file

"""Which containers the files ask for; none is started."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.compose.stack import ROOT

pytestmark = [pytest.mark.compose, pytest.mark.usefixtures("engine"), pytest.mark.slow]


def services(*files: str, folder: Path | None = None, profile: str = "") -> dict:
    """What ``docker compose`` makes of these files, with the .env in ``folder`` or with none."""
    named = [argument for file in files for argument in ("--file", file)]
    where = ["--project-directory", str(folder)] if folder else ["--env-file", "/dev/null"]
    where += ["--profile", profile] if profile else []
    command = ["docker", "compose", *named, *where, "config", "--format", "json"]
    done = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True)
    assert "is not set" not in done.stderr
    return json.loads(done.stdout)["services"]


@pytest.mark.parametrize("more", [[], ["compose.gpu.yaml"], ["compose.centre.yaml"]])
def test_each_start_builds_the_present_code_and_no_tag_twice(more, centre):
    built = {name: one for name, one in services("compose.yaml", *more).items() if "build" in one}
    assert len({one.get("image", name) for name, one in built.items()}) == len(built) == 5
    assert {one["pull_policy"] for one in built.values()} == {"build"}


@pytest.mark.parametrize("more", [[], ["compose.gpu.yaml"], ["compose.centre.yaml"]])
def test_only_the_user_limits_memory(more, centre, monkeypatch):
    def limits() -> dict[str, int]:
        ours = services("compose.yaml", *more, profile="tools")
        return {name: int(one["mem_limit"]) for name, one in ours.items() if "mem_limit" in one}

    assert not any(limits().values())
    monkeypatch.setenv("WORKER_MEMORY", "3g")
    monkeypatch.setenv("AGGREGATOR_MEMORY", "1g")
    assert limits() == {"worker": 3 * 2**30, "evaluator": 3 * 2**30, "aggregator": 2**30}


@pytest.mark.parametrize("more", [[], ["compose.gpu.yaml"], ["compose.centre.yaml"]])
def test_no_service_has_configs_which_podman_compose_ignores(more, centre):
    assert not any(
        "configs" in one for one in services("compose.yaml", *more, profile="*").values()
    )


def test_workers_see_the_control_groups_around_their_containers():
    assert services("compose.yaml")["worker"]["cgroup"] == "host"


def test_mirrors_reach_the_build_the_workers_and_the_broker(tmp_path, monkeypatch):
    monkeypatch.delenv("PIP_INDEX_URL", raising=False)
    index = "https://mirror.example/simple"
    (tmp_path / ".env").write_text(f"PIP_INDEX_URL={index}\nRABBITMQ_IMAGE=mirror.example/mq\n")
    ours = services(str(ROOT / "compose.yaml"), folder=tmp_path)
    assert ours.pop("rabbitmq")["image"].startswith("mirror.example/mq:")
    assert {one["build"]["args"]["PIP_INDEX_URL"] for one in ours.values()} == {index}
    assert ours["worker"]["environment"]["PIP_INDEX_URL"] == index
    stages = (ROOT / "Dockerfile").read_text().split("\nFROM ")
    assert all("ARG PIP_INDEX_URL" in stage for stage in stages if "pip install" in stage)


def test_workers_stay_as_many_as_a_persons_settings_say(tmp_path):
    # Given a .env, since `up` without --scale would go back to one
    assert services("compose.yaml")["worker"]["scale"] == 1
    (tmp_path / ".env").write_text("WORKERS=10\n")
    assert services(str(ROOT / "compose.yaml"), folder=tmp_path)["worker"]["scale"] == 10


def test_tools_have_the_image_of_the_last_start_and_no_secret(tmp_path):
    (tmp_path / ".env").write_text("AGGREGATOR_PASSWORD=secret\n")
    asked = services(str(ROOT / "compose.yaml"), folder=tmp_path, profile="tools")
    assert "tools" not in services("compose.yaml")  # `up` starts none
    assert asked["tools"]["image"] == asked["aggregator"]["image"]
    assert asked["tools"]["pull_policy"] == "never"
    assert "secret" not in json.dumps(asked["tools"])
    targets = {volume["target"] for volume in asked["tools"]["volumes"]}
    assert targets == {"/data", "/fluffle/runs", "/fluffle/experiments"}


def test_what_is_open_is_open_to_this_machine_alone():
    published = [port for one in services("compose.yaml").values() for port in one.get("ports", [])]
    assert {port["host_ip"] for port in published} == {"127.0.0.1"}
    assert {port["target"] for port in published} == {5672, 15672, 8080}
    # Another broker or another stack may have the usual port, so Docker chooses one.
    assert not any(port.get("published") for port in published if port["target"] == 5672)


@pytest.fixture
def centre(monkeypatch: pytest.MonkeyPatch) -> tuple[str, str]:
    """The files of a centre that has a study."""
    monkeypatch.setenv("STUDY", "readmission")
    return "compose.yaml", "compose.centre.yaml"


def test_a_centre_opens_only_tls_to_other_machines_and_only_if_it_is_told_to(centre, monkeypatch):
    def addresses() -> dict[int, str]:
        everything = services(*centre, profile="*").values()
        return {p["target"]: p["host_ip"] for one in everything for p in one.get("ports", [])}

    local = dict.fromkeys((5671, 5672, 15672, 8080, 9090, 3000), "127.0.0.1")
    assert addresses() == local
    monkeypatch.setenv("CENTRE_ADDRESS", "0.0.0.0")
    assert addresses() == local | {5671: "0.0.0.0"}


def test_a_centre_comes_back_rotates_its_logs_and_has_no_workers(centre):
    ours = services(*centre, profile="*")
    lasting = {name: one for name, one in ours.items() if one["restart"] != "no"}
    assert set(ours) - set(lasting) == {"passwords", "tools", "organiser"}
    for one in lasting.values():
        assert one["restart"] == "unless-stopped"
        assert {"max-size", "max-file"} <= set(one["logging"]["options"])
    assert {"--stay", "--out=runs/readmission"} <= set(ours["aggregator"]["command"])
    assert ours["worker"]["scale"] == 0


def test_a_centres_secrets_reach_only_the_broker_and_the_organiser(centre):
    ours = services(*centre, profile="*")
    seeing = {name for name, one in ours.items() if str(ROOT / "centre") in json.dumps(one)}
    assert seeing == {"rabbitmq", "organiser"}
    assert "centre" in (ROOT / ".dockerignore").read_text().split()
    assert "/centre/" in (ROOT / ".gitignore").read_text().split()


def test_a_centre_without_a_study_says_so(centre, monkeypatch):
    monkeypatch.delenv("STUDY")
    with pytest.raises(subprocess.CalledProcessError) as refused:
        services(*centre)
    assert "write STUDY=FOLDER into .env" in refused.value.stderr


def test_with_gpus_workers_and_evaluator_share_the_gpus():
    ours = services("compose.yaml", "compose.gpu.yaml")
    for name in ("worker", "evaluator"):
        (device,) = ours[name]["deploy"]["resources"]["reservations"]["devices"]
        assert device == {"capabilities": ["gpu"], "driver": "nvidia", "count": -1}
        assert ours[name]["environment"]["FLUFFLE_REQUIRE_GPU"] == "1"
        # The budget of a GPU is in the state folder, which the image puts into /data.
        assert "XDG_STATE_HOME" not in ours[name]["environment"]
        assert {v["target"]: v["source"] for v in ours[name]["volumes"]}["/data"] == "data"
    assert "XDG_STATE_HOME=/data/state" in (ROOT / "Dockerfile").read_text()
    assert ours["worker"]["user"] == ours["evaluator"]["user"]
    assert ours["worker"]["image"] == "fluffle:gpu"
    assert {ours[n]["build"]["args"]["TENSORFLOW"] for n in ("worker", "evaluator")} == {"gpu"}


def test_images_and_logs_are_what_a_persons_settings_say(tmp_path, monkeypatch):
    # Given a .env with exact images, and a log for machines
    monkeypatch.delenv("RABBITMQ_TAG", raising=False)  # the broker that these tests are run on
    python = f"python:3.14.8-slim-bookworm@sha256:{'0' * 64}"
    rabbitmq = f"4.1.4-management@sha256:{'1' * 64}"
    (tmp_path / ".env").write_text(
        f"PYTHON_IMAGE={python}\nRABBITMQ_TAG={rabbitmq}\n"
        "FLUFFLE_LOG_LEVEL=debug\nFLUFFLE_LOG_FORMAT=json\n"
    )
    ours = services(str(ROOT / "compose.yaml"), folder=tmp_path)
    # Then the image is built on the one, the broker is the other, and all services log so
    assert ours["rabbitmq"]["image"] == f"rabbitmq:{rabbitmq}"
    for name in ("aggregator", "worker", "evaluator"):
        assert ours[name]["build"]["args"]["PYTHON_IMAGE"] == python
        assert ours[name]["environment"]["FLUFFLE_LOG_LEVEL"] == "debug"
        assert ours[name]["environment"]["FLUFFLE_LOG_FORMAT"] == "json"


def test_the_aggregator_reads_a_persons_settings_but_not_the_passwords_of_others(tmp_path):
    # Given a .env with everything in it
    passwords = "".join(f"{who}_PASSWORD=secret\n" for who in ("ADMIN", "EVALUATOR", "WORKER"))
    (tmp_path / ".env").write_text(f"{passwords}FLUFFLE_AGGREGATION__QUORUM=5\n")
    # Then the aggregator has what is its own
    aggregator = services(str(ROOT / "compose.yaml"), folder=tmp_path)["aggregator"]
    assert aggregator["environment"]["FLUFFLE_AGGREGATION__QUORUM"] == "5"
    assert "secret" not in json.dumps(aggregator)


@pytest.mark.parametrize("more", [[], ["compose.gpu.yaml"], ["compose.centre.yaml"]])
def test_a_project_has_its_own_images_and_run_and_replaces_no_other(more, monkeypatch):
    monkeypatch.setenv("PROJECT", "mine")
    monkeypatch.setenv("STUDY", "mine")
    everything = services("compose.yaml", *more, profile="tools")
    ours = {name: one for name, one in everything.items() if "build" in one}
    assert all("-project-" in one["image"] for one in ours.values() if "image" in one)
    large = {name for name, one in ours.items() if one["build"].get("target") != "aggregator"}
    assert large - {"organiser"} == {"worker", "evaluator", "aggregator", "tools"}
    for name in large:
        assert ours[name]["build"]["args"]["PROJECT"] == "mine"
        assert str(ROOT / "mine") in [volume["source"] for volume in ours[name]["volumes"]]
    assert any(word.startswith("--out=runs/mine") for word in ours["aggregator"]["command"])


def test_an_override_file_still_gives_the_services_a_task(tmp_path):
    mine = {"volumes": ["./mine:/task:ro"], "environment": {"FLUFFLE_TASK": "/task"}}
    (tmp_path / "override.yaml").write_text(json.dumps({"services": {"worker": mine}}))
    worker = services("compose.yaml", str(tmp_path / "override.yaml"))["worker"]
    assert (worker["image"], worker["environment"]["FLUFFLE_TASK"]) == ("fluffle:cpu", "/task")

"""What commands, the live page and the metrics show of one run, as programs read it.

``golden/readings.json`` has every key and value. To write it anew after a new key:
``python -m tests.monitor.test_readings``.
"""

import json
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from prometheus_client import generate_latest

from fluffle.monitor.live.run_snapshot import RunReading
from fluffle.monitor.prometheus import AggregatorMetrics, new_registry
from tests.runs import write_run
from tests.stored.commands import fluffle

GOLDEN = Path(__file__).parent / "golden" / "readings.json"
#: Keys whose values depend on the time, the machine or the folder. Only their types are compared.
CHANGING = ("pace_s", "left_s", "folder", "run", "folder_bytes", "free_bytes")


def readings(place: Path) -> dict[str, Any]:
    run = write_run(place / "run", task={"clients": 5}, experiment={"target_accuracy": 0.5})
    AggregatorMetrics(registry := new_registry(), run)
    commands = {
        "show": ("show", run, "--json"),
        "status": ("status", run, "--json"),
        "results": ("results", run, "--format", "json", "--target", "0.5"),
    }
    found: dict[str, Any] = {k: json.loads(fluffle(*words)[1]) for k, words in commands.items()}
    found["live page"] = RunReading(run, "run").look()
    lines = generate_latest(registry).decode().splitlines()
    ours = [line for line in lines if line.startswith("fluffle")]
    found["metrics"] = [line for line in ours if "disk" not in line and "run_seen" not in line]
    return {name: steady(value) for name, value in found.items()}


def steady(value: Any) -> Any:
    """The value without what changes from one reading to the next."""
    if isinstance(value, list):
        return [steady(one) for one in value]
    if not isinstance(value, dict):
        return "now" if isinstance(value, float) and value > 1e9 else value
    return {
        key: type(one).__name__ if key in CHANGING and not isinstance(one, dict) else steady(one)
        for key, one in value.items()
    }


def test_every_reading_of_a_run_keeps_its_keys_and_values(tmp_path: Path) -> None:
    assert readings(tmp_path) == json.loads(GOLDEN.read_text())


if __name__ == "__main__":
    GOLDEN.parent.mkdir(exist_ok=True)
    with TemporaryDirectory() as folder:
        text = json.dumps(readings(Path(folder)), indent=1)
    GOLDEN.write_text(text + "\n")

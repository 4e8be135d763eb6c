"""The doctor: checks this machine and answers common questions."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from fluffle.doctor import machine
from fluffle.doctor.finding import Finding
from fluffle.doctor.rabbitmq import find_broker, find_server, find_settings
from fluffle.doctor.troubleshooting import TROUBLES

__all__ = ["Finding", "examine", "troubles"]


def examine(
    broker: str, federation: str, out: Path, api: str = "", parameters: int = 0
) -> list[Finding]:
    """Returns all checks, in display order. Slow checks run in parallel.

    broker: an AMQP URL, or "". out: the folder for runs. api: the broker's management API, or ""
    for its default address. parameters: test whether the broker accepts a model with this many
    parameters (0: no test).
    """
    # Several checks use pika. Two threads cannot import its parts at the same time.
    import pika  # noqa: F401

    checks = [
        machine.find_python,
        machine.find_backend,
        machine.find_gpu,
        machine.find_memory,
        lambda: machine.find_disk(out),
        machine.find_data,
        find_server,
        lambda: find_broker(broker, federation, parameters),
        lambda: find_settings(broker, federation, api),
        machine.find_docker,
    ]
    with ThreadPoolExecutor(len(checks)) as pool:
        return [future.result() for future in [pool.submit(check) for check in checks]]


def troubles(findings: list[Finding]) -> dict[str, str]:
    """Returns advice for common problems, with facts of this machine, such as its free memory."""
    facts = {finding.name: finding.facts for finding in findings}
    return {trouble: answer(facts) for trouble, answer in TROUBLES.items()}

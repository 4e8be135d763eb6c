"""What a machine may lack, and the last line of ``make test``, which says what was left out."""

from collections import Counter
from enum import StrEnum

import pytest


class Lack(StrEnum):
    """A reason for a skip that the user can remove, and how."""

    RABBITMQ = "want of RabbitMQ (install rabbitmq-server, or micromamba, which fetches it)"
    BROWSER = "want of a browser (install chromium and chromium-driver)"
    TOOLS = "want of kubectl, helm or promtool (scripts/provide-tools fetches them)"
    NODE = "want of Node.js and two packages (scripts/provide-node .venv/node fetches them)"
    SANDBOX = "want of a sandbox (install bubblewrap, and see docs/sandbox.md)"
    COMPILER = "want of a compiler (install g++)"
    SSHD = "want of an SSH server (install openssh-server and libnss-wrapper)"
    ROOT = "want of root (run them with sudo)"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--left-out", action="store_true", help="end with a line about the skips")


def pytest_unconfigure(config: pytest.Config) -> None:
    """Of all hooks, only this one comes after pytest's own last line."""
    terminal = config.pluginmanager.get_plugin("terminalreporter")
    if not config.option.left_out or terminal is None or hasattr(config, "workerinput"):
        return
    sentences = []
    if skipped := terminal.stats.get("skipped"):
        sentences.append(_counted([_reason(report) for report in skipped]))
    if "not slow" in config.option.markexpr:
        sentences.append("'make test-all' adds the slow tests, and those with PyTorch or Flower.")
    if sentences:
        terminal.write_line(" ".join(sentences))


def _reason(report: pytest.TestReport | pytest.CollectReport) -> str:
    assert isinstance(report.longrepr, tuple)
    _, _, reason = report.longrepr
    return reason.removeprefix("Skipped: ")


def _counted(reasons: list[str]) -> str:
    counts = Counter(reasons)
    parts = [f"{counts[lack]} for {lack}" for lack in Lack if counts[lack]]
    if others := len(reasons) - sum(counts[lack] for lack in Lack):
        parts.append(f"{others} for reasons that ARGS=-rs lists")
    return f"Tests left out: {len(reasons)}, of which {', '.join(parts)}."

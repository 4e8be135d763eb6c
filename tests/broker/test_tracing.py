"""Tracing: off it is nothing, on it believes no header, and no collector is waited for."""

import os
import socket
import subprocess
import sys
import time

import pytest

from fluffle.broker.trace_settings import is_tracing_enabled, traced
from fluffle.broker.tracing import NOTHING, OFF
from fluffle.schemas import UserError
from tests.collector import collecting

ENDPOINT = "OTEL_EXPORTER_OTLP_ENDPOINT"


def python(code: str, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", code, *arguments],
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
    )


def test_off_it_imports_nothing_and_adds_no_header() -> None:
    with traced("worker", "w", {}) as tracing:
        assert tracing is OFF
        span = tracing.start("turn").start("train")
    assert span.headers() == {}
    assert tracing.sender_of({"traceparent": f"00-{'a' * 32}-{'b' * 16}-01"}) is NOTHING
    code = (
        "import sys\n"
        "import fluffle.aggregator.service, fluffle.worker.services.worker\n"
        "from fluffle.broker.trace_settings import traced\n"
        "with traced('worker', 'w', {}): pass\n"
        "print([name for name in sys.modules if name.startswith('opentelemetry')])"
    )
    assert python(code).stdout == "[]\n"


@pytest.mark.parametrize(
    ("variables", "on"),
    [
        ({}, False),
        ({ENDPOINT: " "}, False),
        ({ENDPOINT: "http://jaeger:4318"}, True),
        ({"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "https://jaeger/v1/traces"}, True),
        ({ENDPOINT: "http://jaeger:4318", "OTEL_SDK_DISABLED": "TRUE"}, False),
        ({ENDPOINT: "http://jaeger:4318", "OTEL_TRACES_EXPORTER": "none"}, False),
    ],
)
def test_the_standard_variables_ask_for_traces(variables: dict[str, str], on: bool) -> None:
    assert is_tracing_enabled(variables) is on


@pytest.mark.parametrize(
    ("variables", "what"),
    [
        ({ENDPOINT: "jaeger:4318"}, "is not the URL"),
        ({ENDPOINT: "http://[jaeger"}, "is not the URL"),
        ({"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"}, "OTEL_EXPORTER_OTLP_PROTOCOL=grpc"),
        ({"OTEL_TRACES_EXPORTER": "zipkin"}, "OTEL_TRACES_EXPORTER=zipkin"),
    ],
)
def test_what_is_not_honoured_is_refused(variables: dict[str, str], what: str) -> None:
    asked = {ENDPOINT: "http://jaeger:4318", **variables}
    with pytest.raises(UserError, match=what), traced("worker", "w", asked):
        pass


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        ("aggregator", "mnist", "--broker", "amqp://127.0.0.1:1", "--out", "never"),
        ("worker", "--broker", "amqp://127.0.0.1:1"),
    ],
)
def test_without_the_extra_who_asks_is_told_in_a_line(command: tuple[str, ...]) -> None:
    # Given a Python without OpenTelemetry
    code = "import sys\nsys.modules['opentelemetry'] = None\nfrom fluffle.cli import main\nmain()"
    # When a service is asked for traces
    done = python(code, *command, **{ENDPOINT: "http://127.0.0.1:4318"})
    # Then it says what is missing, before it looks for its broker
    assert done.returncode == 2
    (line,) = done.stderr.strip().splitlines()
    assert "pip install 'fluffle[traces]'" in line


@pytest.fixture
def opentelemetry() -> None:
    pytest.importorskip("opentelemetry.exporter.otlp", reason="the extra traces is not installed")


@pytest.mark.slow
@pytest.mark.usefixtures("opentelemetry")
def test_a_setting_that_opentelemetry_would_ignore_is_refused() -> None:
    done = python(
        "from fluffle.cli import main\nmain()",
        *("worker", "--broker", "amqp://127.0.0.1:1"),
        **{ENDPOINT: "http://127.0.0.1:4318", "OTEL_EXPORTER_OTLP_TIMEOUT": "soon"},
    )
    assert done.returncode == 2
    (line,) = done.stderr.strip().splitlines()
    assert "Invalid timeout value 'soon'" in line


@pytest.mark.usefixtures("opentelemetry")
def test_what_a_span_tells_is_a_parent_in_another_process(monkeypatch: pytest.MonkeyPatch) -> None:
    with collecting() as collector:
        monkeypatch.setenv(ENDPOINT, collector.endpoint)
        # Given a message that belongs to a turn
        with traced("aggregator", "a") as tracing, tracing.start("turn", client="7") as turn:
            headers = turn.headers()
        # When another process goes on from there
        with traced("worker", "w") as tracing:
            sender = tracing.sender_of(headers)
            sender.waited(headers, "assignments", time.time_ns())
            with pytest.raises(ZeroDivisionError), sender.start("work"):
                print(1 / 0)
    # Then the spans of both are one trace, and of an error there is no more than its kind
    by_name = {span.name: span for span in collector.spans}
    root, waited, work = (by_name[name] for name in ("turn", "wait in queue", "work"))
    assert {span.trace for span in collector.spans} == {root.trace}
    assert waited.parent == work.parent == root.id
    assert (root.service, work.service) == ("fluffle-aggregator", "fluffle-worker")
    assert root.attributes == {"client": "7"}
    assert work.attributes == {"error.type": "ZeroDivisionError"}


@pytest.mark.slow
@pytest.mark.usefixtures("opentelemetry")
@pytest.mark.parametrize(
    "told",
    [
        *("", "00", "x" * 512, 7, -1, "00-" + "g" * 32 + "-" + "b" * 16 + "-01", b"00-a-b-01"),
        f"00-{'0' * 32}-{'b' * 16}-01",
        f"00-{'a' * 32}-{'0' * 16}-01",
        f"ff-{'a' * 32}-{'b' * 16}-01",
        f"00-{'a' * 32}-{'b' * 16}-01-more",
        f"00-{'a' * 32}-{'b' * 16}-01\r\nbaggage: x",
    ],
)
def test_what_is_no_traceparent_is_ignored(monkeypatch: pytest.MonkeyPatch, told: object) -> None:
    with collecting() as collector:
        monkeypatch.setenv(ENDPOINT, collector.endpoint)
        with traced("worker", "w") as tracing:
            sender = tracing.sender_of({"traceparent": told})
            assert sender is NOTHING
            sender.start("work").end()
    assert collector.spans == []


@pytest.mark.usefixtures("opentelemetry")
@pytest.mark.parametrize("sent", ["now", -(2**63), 2**63 - 1, 0, None])
def test_a_message_that_does_not_know_when_it_was_sent_waited_for_nobody_knows_how_long(
    monkeypatch: pytest.MonkeyPatch, sent: object
) -> None:
    with collecting() as collector:
        monkeypatch.setenv(ENDPOINT, collector.endpoint)
        with traced("worker", "w") as tracing:
            told = {"traceparent": f"00-{'a' * 32}-{'b' * 16}-01", "trace_sent_us": sent}
            tracing.sender_of(told).waited(told, "assignments", time.time_ns())
            tracing.sender_of(told).start("work").end()
    assert [span.name for span in collector.spans] == ["work"]


@pytest.mark.slow
@pytest.mark.usefixtures("opentelemetry")
def test_a_collector_that_is_away_is_said_once_and_nobody_waits(
    monkeypatch: pytest.MonkeyPatch, said: list[str], capfd: pytest.CaptureFixture[str]
) -> None:
    # Given a collector that is away, and more spans than there is room for
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    monkeypatch.setenv(ENDPOINT, f"http://127.0.0.1:{port}")
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "10")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "1")
    # When they are begun and ended
    with traced("worker", "w") as tracing:
        for _ in range(5000):
            tracing.start("turn").end()
    # Then that is said in one line, and by nobody else
    (line,) = [line for line in said if "not receive traces" in line]
    assert "\n" not in line
    assert capfd.readouterr().err == ""

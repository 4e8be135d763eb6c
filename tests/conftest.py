"""Fixtures for all packages: a RabbitMQ server for the session, and a federation for each test."""

import gc
import logging
import os
import secrets
import signal
import subprocess
import sys
from collections.abc import Generator, Iterator
from urllib.parse import urlsplit

import pytest
from hypothesis import settings

from fluffle.base.errors import UserError
from fluffle.base.imports import gc_disabled
from fluffle.broker.admin.private_server import find_server
from fluffle.worker.engines import onednn
from tests import collection, left_out, record
from tests.left_out import Lack
from tests.node import Node

# Without this, a failed assert in one of these helpers would not show its values.
pytest.register_assert_rewrite(
    "tests.aggregator.answering_worker",
    "tests.aggregator.coordinator.driver",
    "tests.aggregator.ledger.rollback_command",
    "tests.aggregator.strategies.masked_run",
    "tests.broker.state_requests",
    "tests.broker.users",
    "tests.cli",
    "tests.commands.refusals",
    "tests.documentation.api_examples",
    "tests.documentation.declared_marks",
    "tests.helper.helped",
    "tests.integration.endings",
    "tests.integration.releases",
    "tests.site.gate_harness",
    "tests.site.proposals",
    "tests.site.scripted_leader",
    "tests.stored.checks",
    "tests.worker.engines.torch_turns",
)

# Tests must not fail because the machine is busy.
settings.register_profile("patient", deadline=None)
settings.load_profile("patient")

# Tests import TensorFlow before Fluffle can choose, and compare their bytes with other processes'.
if onednn.is_faster():
    os.environ.setdefault(onednn.VARIABLE, "1")

#: ``make test`` sets this variable if the server runs in a container.
CONTAINER = "FLUFFLE_TEST_BROKER"


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    for plugin in (collection, left_out, record):
        pluginmanager.register(plugin)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Import the tests faster, without looking for garbage. What is there then stays, so nobody
    looks for garbage there later.
    """
    gc.freeze()
    with gc_disabled():
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark every test that uses a server."""
    for item in items:
        if {"rabbitmq", "server"} & {*getattr(item, "fixturenames", ())}:
            parameters = getattr(getattr(item, "callspec", None), "params", {})
            if parameters.get("harness") != "embedded":
                item.add_marker("rabbitmq")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Fail a test that imports TensorFlow without the mark for it."""
    before = sys.modules.get("tensorflow")
    result = yield
    if sys.modules.get("tensorflow") and not before and not item.get_closest_marker("tensorflow"):
        pytest.fail("This test imports TensorFlow. Mark it with pytest.mark.tensorflow.")
    return result


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Print a failure at once in CI, because a cancelled job prints no summary."""
    if report.failed and os.environ.get("CI") and "PYTEST_XDIST_WORKER" not in os.environ:
        print(f"\n{report.nodeid} failed:\n{report.longreprtext}", flush=True)


class Container:
    """The server in the container that ``scripts/provide-rabbitmq`` started."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.tcp_port = urlsplit(url).port or 5672

    def ctl(self, *arguments: str) -> str:
        """Run ``rabbitmqctl``; returns its output."""
        command = ["docker", "exec", "fluffle-test-rabbitmq", "rabbitmqctl", "--quiet", *arguments]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout


@pytest.fixture(autouse=True)
def own_task() -> Iterator[None]:
    """A task that one test sets with ``registry.set_local_task`` does not replace those of the next
    tests.
    """
    yield
    if registry := sys.modules.get("fluffle.worker.tasks.registry"):
        registry.set_local_task(None, None)


@pytest.fixture(scope="session")
def shared_server() -> Iterator[Node | Container]:
    """A private node, or the one in the container."""
    if os.environ.get(CONTAINER):
        yield Container(os.environ[CONTAINER])
    else:
        with Node() as node:
            yield node


@pytest.fixture(scope="module")
def rabbitmq(shared_server: Node | Container) -> Iterator[Node | Container]:
    """A running server. It is cleared after each file, because even idle queues cost time."""
    yield shared_server
    if isinstance(shared_server, Node) and not shared_server.has_connections():
        shared_server.clear()


@pytest.fixture(scope="session")
def managed() -> Iterator[Node]:
    """A running server with RabbitMQ's UI. The test must clear it afterwards."""
    with Node(management=True) as node:
        yield node


@pytest.fixture
def server(managed: Node) -> Iterator[Node]:
    """A running server with RabbitMQ's UI, without anything from other tests."""
    yield managed
    managed.clear()


@pytest.fixture
def federation() -> str:
    """A unique name, so that tests can share a server but nothing on it."""
    return f"test-{secrets.token_hex(4)}"


class _Said(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(record.getMessage())


@pytest.fixture
def said() -> Iterator[list[str]]:
    """The messages that Fluffle logs during a test, from any thread."""
    handler, logger = _Said(), logging.getLogger("fluffle")
    before = logger.level
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    yield handler.lines
    logger.removeHandler(handler)
    logger.setLevel(before)


@pytest.fixture
def no_warning() -> Iterator[None]:
    """For a correct program: the test fails if Fluffle logs a warning in this process."""
    handler, logger = _Said(), logging.getLogger("fluffle")
    handler.setLevel(logging.WARNING)
    logger.addHandler(handler)
    yield
    logger.removeHandler(handler)
    # An example's few versions may be made before each client has answered, and this is true.
    assert not [line for line in handler.lines if not line.startswith("never counted")]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Generator[None, object, object]:
    """Restore the environment, task and data after each test, because commands may run in this
    process.
    """
    before = dict(os.environ)
    try:
        return (yield)
    finally:
        os.environ.clear()
        os.environ.update(before)
        if registry := sys.modules.get("fluffle.worker.tasks.registry"):
            registry.set_local_task(None, None)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup() -> Generator[None, object, object]:
    return (yield from _skip_without_a_server())


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call() -> Generator[None, object, object]:
    return (yield from _skip_without_a_server())


def _skip_without_a_server() -> Generator[None, object, object]:
    """Skip a test that needs RabbitMQ if the machine has no server."""
    try:
        return (yield)
    except UserError:
        try:
            find_server()
        except UserError:
            pytest.skip(Lack.RABBITMQ)
        raise


@pytest.fixture(autouse=True, scope="session")
def ctrl_c_interrupts() -> None:
    """A shell's background job ignores Ctrl-C, but some tests send it to this process."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)

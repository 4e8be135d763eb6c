"""The source follows the architecture's rule that no duration comes from Unix time."""

import ast

import pytest

from tests.docs import ROOT

UNIX_TIME = {"time.time", "time.time_ns", "datetime.now", "datetime.datetime.now"}
#: These compute with a date that another process or machine has written.
WITH_DATES = {
    "aggregator/ledger/run_life.py",
    "broker/rabbitmq/amqp/oauth_token.py",
    "src/fluffle/commands/rollback.py",
    "src/fluffle/commands/status.py",
    "src/fluffle/monitor/live/broker_reader.py",
    "src/fluffle/site/service/request_handler.py",
    "src/fluffle/site/setup/certificates.py",
    "worker/data/file_watch.py",
    "worker/tasks/surroundings/snapshot.py",
}


def computes_with_unix_time(source: str) -> bool:
    """Whether a function adds, subtracts or compares a reading, at once or through a variable."""

    def is_reading(node: ast.AST) -> bool:
        return isinstance(node, ast.Call) and ast.unparse(node.func) in UNIX_TIME

    for function in ast.walk(ast.parse(source)):
        nodes = [*ast.walk(function)] if isinstance(function, ast.FunctionDef) else []
        assignments = [one for one in nodes if isinstance(one, ast.Assign)]
        names = {ast.unparse(one.targets[0]) for one in assignments if is_reading(one.value)}
        for node in nodes:
            is_sum = isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add | ast.Sub)
            operands = ast.iter_child_nodes(node) if is_sum or isinstance(node, ast.Compare) else ()
            reads = any(is_reading(one) or ast.unparse(one) in names for one in operands)
            if reads and "mtime" not in ast.unparse(node):  # a file has only a date
                return True
    return False


@pytest.mark.parametrize(
    ("line", "is_found"),
    [
        ("return time.time() - began", True),
        ("return time.time() >= until", True),
        ("now = time.time(); return now + 5", True),
        ("return {'at': time.time() * 1000, 's': time.monotonic() - began}", False),
    ],
)
def test_a_duration_is_told_from_a_date(line, is_found):
    assert computes_with_unix_time(f"def f(): {line}") == is_found


def test_only_dates_of_others_are_compared_with_unix_time():
    folders = ("aggregator", "broker", "schemas", "worker", "src")
    files = [file for folder in folders for file in (ROOT / folder).rglob("*.py")]
    texts = {file.resolve().relative_to(ROOT).as_posix(): file.read_text() for file in files}
    readers = {name: text for name, text in texts.items() if any(w in text for w in UNIX_TIME)}
    found = {name for name, text in readers.items() if computes_with_unix_time(text)}
    assert found <= WITH_DATES, "use time.monotonic, or add the file to WITH_DATES"

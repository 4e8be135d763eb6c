"""Rules for the source that the contracts of import-linter cannot express."""

import re
from graphlib import TopologicalSorter

import grimp
import pytest

from fluffle.schemas.tables.training import DEFAULT_ENGINE, ENGINE_NAMES
from fluffle.worker.engines.registry import DEFAULT, ENGINES
from tests.docs import ROOT


def test_no_modules_import_each_other_in_a_circle_even_inside_functions() -> None:
    graph = grimp.build_graph("fluffle", exclude_type_checking_imports=True, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    order = list(TopologicalSorter(imports).static_order())  # a CycleError names the circle
    assert order.index("fluffle.schemas.codec") < order.index("fluffle.cli")


def test_experiments_accept_exactly_the_engines_of_the_registry() -> None:
    assert set(ENGINES) == set(ENGINE_NAMES)
    assert DEFAULT.name == DEFAULT_ENGINE


@pytest.mark.parametrize(
    "name", ["keras_internals.py", "engines/tensorflow/internals.py", "torch_internals.py"]
)
def test_private_names_of_a_library_are_used_in_one_file(name: str) -> None:
    home = ROOT / "worker" / name
    private = set(re.findall(r'(?<=[."])_[a-z]\w+', home.read_text(encoding="utf-8")))
    assert private
    use = re.compile(rf'(?<!self)[."](?:{"|".join(private)})\b')
    sources = [*(ROOT / "worker").rglob("*.py"), *(ROOT / "src").rglob("*.py")]
    own = re.compile(r"saved_fields\([^)]*\)")  # these are a class's own attributes
    texts = {path.resolve(): own.sub("", path.read_text(encoding="utf-8")) for path in sources}
    assert {path for path, text in texts.items() if use.search(text)} == {home.resolve()}


@pytest.mark.parametrize(
    ("names", "home"),
    [
        (r"\._impl\b|\._transport\b", "broker/rabbitmq/amqp/pika_internals.py"),
        (r'"_message_id"|_registered_funcs|_update_client_manager', "flower/internals.py"),
        (r"import unittest|from unittest", None),
    ],
)
def test_private_names_of_pika_and_flower_are_used_in_one_file(
    names: str, home: str | None
) -> None:
    package = ROOT / "src" / "fluffle"
    folders = [package, *(link for link in package.iterdir() if link.is_symlink())]
    sources = {path for folder in folders for path in folder.rglob("*.py")}
    users = {path for path in sources if re.search(names, path.read_text(encoding="utf-8"))}
    assert users == ({package / home} if home else set())

"""Rules for the source that the contracts of import-linter cannot express."""

from __future__ import annotations

from graphlib import TopologicalSorter

import grimp

from fluffle.schemas.training import DEFAULT_ENGINE, ENGINE_NAMES
from fluffle.worker.engines.registry import DEFAULT, ENGINES


def test_no_modules_import_each_other_in_a_circle_even_inside_functions() -> None:
    graph = grimp.build_graph("fluffle", exclude_type_checking_imports=True, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    order = list(TopologicalSorter(imports).static_order())  # a CycleError names the circle
    assert order.index("fluffle.schemas.codec") < order.index("fluffle.cli")


def test_experiments_accept_exactly_the_engines_of_the_registry() -> None:
    assert set(ENGINES) == set(ENGINE_NAMES)
    assert DEFAULT.name == DEFAULT_ENGINE

"""Tries a study's packages where it would train. None of its code runs, so none needs approval."""

import ast
import sys
from collections.abc import Iterator
from importlib import import_module

from fluffle.base.errors import UserError, describe, printable
from fluffle.base.packages import unmet_requirement
from fluffle.base.syntax import safe_parsing
from fluffle.plugins.code_files import CodeFiles
from fluffle.site.training_process.protocol import TriedPackages, TryPackages
from fluffle.worker.engines.runtime import configure


def imported_packages(code: CodeFiles) -> tuple[str, ...]:
    """Returns the packages that these files import outside any ``if`` or ``try``.

    Only the first part of a name counts, because a module such as ``x.__main__`` is a program.
    """
    own = {part for name in code for part in name.removesuffix(".py").split("/")}
    found: list[str] = []
    for name, text in code.items():
        try:
            with safe_parsing():
                found += _imports(ast.parse(text).body)
        except (SyntaxError, ValueError, RecursionError, MemoryError) as error:
            raise UserError(f"this Python cannot read {name}: {describe(error)}") from None
    tops = dict.fromkeys(name.partition(".")[0] for name in found)
    return tuple(top for top in tops if top not in own and top not in sys.stdlib_module_names)


def _imports(statements: list[ast.stmt]) -> Iterator[str]:
    for one in statements:
        if isinstance(one, ast.Import):
            yield from (alias.name for alias in one.names)
        elif isinstance(one, ast.ImportFrom) and one.module and not one.level:
            yield one.module
        elif isinstance(one, ast.FunctionDef | ast.ClassDef | ast.With):
            yield from _imports(one.body)


def try_packages(request: TryPackages) -> TriedPackages:
    """Runs in the child, which may have another Python than the service, and sees fewer files."""
    configure(1)
    problems = [f"{one}: {why}" for one in request.requirements if (why := unmet_requirement(one))]
    for name in request.imports:
        try:
            import_module(name)
        except Exception as error:
            problems.append(f"import {name}: {describe(error)}")
    return TriedPackages(problems=[printable(one, 300) for one in problems])

"""Reads in the text of a script how it makes its first weights.

The values of weights do not show whether chance or the user has chosen them.
"""

import ast
import inspect
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from fluffle.base.syntax import safe_parsing
from fluffle.plugins.captured_globals import is_users

_SETS = re.compile(r".*\.(load_state_dict|(set|load)_weights|load_model|copy_|assign)\(")
_NEW_GENERATOR = re.compile(r"(.*\.)?(default_rng|RandomState)\((None)?\)$")
_NUMPY_DRAWS = re.compile(r"\w+\.random\.(?!default_rng|seed)[a-z]\w*\(")
_NUMPY_SEEDS = re.compile(r".*(random\.seed|set_random_seed|seed_everything)\((?!\))")
_TORCH_DRAWS = re.compile(r"(?!.*generator=)[\w.]*\.(randn?(_like)?|\w*(normal|uniform)_)\(")


class ScriptFacts(NamedTuple):
    """What a script does outside its classes."""

    #: Whether it loads or assigns weights of a model.
    sets_weights: bool
    #: Whether it draws from NumPy without a seed, and from the global generator of PyTorch.
    draws_unseeded: bool
    draws_from_torch: bool


def facts_of_script(modules: Iterable[str]) -> ScriptFacts:
    """modules: the names of the script, or of the notebook, and of the task's file."""
    calls = [call for name in {*modules} if is_users(name) for call in _calls_in(name)]

    def has(pattern: re.Pattern[str]) -> bool:
        return any(map(pattern.match, calls))

    is_unseeded = has(_NEW_GENERATOR) or (has(_NUMPY_DRAWS) and not has(_NUMPY_SEEDS))
    return ScriptFacts(has(_SETS), is_unseeded, has(_TORCH_DRAWS))


def _calls_in(name: str) -> Iterator[str]:
    module = sys.modules.get(name)
    cells = getattr(module, "In", None)  # IPython's history
    texts = [*cells] if isinstance(cells, list) else []
    with suppress(OSError, TypeError):
        texts.append(inspect.getsource(module))  # type: ignore[arg-type]
    for text in texts:
        with suppress(SyntaxError, ValueError, TypeError), safe_parsing():
            nodes: list[ast.AST] = [ast.parse(text)]
            for node in nodes:  # it grows
                if not isinstance(node, ast.ClassDef):
                    nodes += ast.iter_child_nodes(node)
            yield from [ast.unparse(node) for node in nodes if isinstance(node, ast.Call)]

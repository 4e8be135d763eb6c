"""Reads the marks of a test from its source."""

import ast
import re

from tests.docs import ROOT

#: The marks of tests that some runs of CI leave out.
NOT_ALWAYS = {"nightly", "cluster", "compose", "skip", "xfail"}


def marks_of(test: str) -> set[str]:
    """The marks that all cases of a test have. Importing its file could take seconds."""
    file, _, name = test.partition("::")
    statements = ast.parse((ROOT / "tests" / file).read_text()).body
    functions = {one.name: one for one in statements if isinstance(one, ast.FunctionDef)}
    assert name in functions, f"there is no test {test}"
    texts = [ast.unparse(one) for one in statements if isinstance(one, ast.Assign)]
    of_file = [text for text in texts if text.startswith("pytestmark")]
    of_test = [ast.unparse(one).partition("(")[0] for one in functions[name].decorator_list]
    return set(re.findall(r"mark\.(\w+)", " ".join(of_file + of_test)))

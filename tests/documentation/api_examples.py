"""Runs the examples of the public names."""

import doctest
import re

import fluffle as fl
from tests.docs import public_names

NAMES_BY_EXAMPLE = {
    example: names for part in public_names.PARTS.values() for example, names in part.items()
}
#: test_public_names_extras.py runs these.
WITH_EXTRAS = [example for example in NAMES_BY_EXAMPLE if example.startswith(("torch", "hub"))]
#: tests/integration/test_join.py runs this one.
WITH_BROKER = "own_loop"


def code_of(example: str) -> str:
    return (public_names.EXAMPLES / f"{example}.py").read_text(encoding="utf-8")


def check_output(example: str) -> None:
    code = code_of(example)
    printed: list[str] = []

    def record(*values: object) -> None:
        printed.append(" ".join(map(str, values)))

    exec(code, {"__name__": "__main__", "print": record})
    assert printed
    assert printed == re.findall(r"print\(.*\)  # (.*)", code)


def check_docstring(name: str) -> None:
    """Runs the example without its module's names, as a user would who has copied it."""
    example = doctest.DocTestParser().get_doctest(getattr(fl, name).__doc__, {}, name, None, 0)
    example.globs["__name__"] = "__main__"
    result = doctest.DocTestRunner(verbose=False).run(example)
    assert result.attempted
    assert not result.failed

"""The reference has every public name, and each example prints what its comments say."""

import inspect
import pkgutil
import re
from pathlib import Path

import pytest

import fluffle as fl
from tests.docs import public_names
from tests.documentation.api_examples import (
    NAMES_BY_EXAMPLE,
    WITH_BROKER,
    WITH_EXTRAS,
    check_docstring,
    check_output,
    code_of,
)

WITH_DOCTEST = [name for name in fl.__all__ if ">>>" in (getattr(fl, name).__doc__ or "")]


def test_every_public_name_has_one_example_that_uses_it() -> None:
    listed = [name for names in NAMES_BY_EXAMPLE.values() for name in names]
    assert sorted(listed) == sorted(fl.__all__), "add it to PARTS in scripts/public_names.py"
    assert {path.stem for path in public_names.EXAMPLES.glob("*.py")} == set(NAMES_BY_EXAMPLE)
    for example, names in NAMES_BY_EXAMPLE.items():
        assert set(names) <= set(re.findall(r"\bfl\.(\w+)", code_of(example))), example


def test_every_python_name_in_the_manual_exists() -> None:
    pages = Path(__file__).parents[2].glob("docs/**/*.md")
    text = "\n".join(page.read_text() for page in pages)
    names = {f"fluffle.{name}" for name in re.findall(r"(?<![\w./-])fl\.(\w+)", text)}
    # A name that ends in lower case may be that of a queue.
    names |= {*re.findall(r"`(fluffle(?:\.\w+)*\.[A-Z]\w+)`", text)}
    for module, listed in re.findall(r"from (fluffle[\w.]*) import (\w+(?:, \w+)*)", text):
        names |= {f"{module}.{name}" for name in listed.split(", ")}
    assert {"fluffle.run", "fluffle.schemas.codec.decode"} < names
    for name in sorted(names):
        pkgutil.resolve_name(name)


def test_every_public_function_documents_all_its_arguments_and_its_result() -> None:
    public = [getattr(fl, name) for name in fl.__all__]
    methods = [
        method
        for kind in filter(inspect.isclass, public)
        for _, method in inspect.getmembers(kind, inspect.isroutine)
        if "Args:" in (method.__doc__ or "") and method.__module__.startswith("fluffle")
    ]
    assert fl.Run.export in methods
    for function in [*filter(inspect.isfunction, public), *methods]:
        sections = public_names.sections_of(inspect.getdoc(function) or "")
        documented = re.findall(r"\w+", " ".join(public_names.entries_of(sections.get("Args", ""))))
        signature = inspect.signature(function)
        assert sorted(documented) == sorted(signature.parameters.keys() - {"self"}), function
        assert ("Returns" in sections) == (str(signature.return_annotation) != "None"), function


@pytest.mark.slow
@pytest.mark.tensorflow
@pytest.mark.parametrize("name", [name for name in WITH_DOCTEST if name != "torch_task"])
@pytest.mark.usefixtures("no_warning")
def test_the_example_in_a_docstring_runs(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    check_docstring(name)


@pytest.mark.slow
@pytest.mark.tensorflow
@pytest.mark.parametrize(
    "example", [one for one in NAMES_BY_EXAMPLE if one not in (*WITH_EXTRAS, WITH_BROKER)]
)
@pytest.mark.usefixtures("no_warning")
def test_the_example_prints_what_its_comments_say(
    example: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    check_output(example)

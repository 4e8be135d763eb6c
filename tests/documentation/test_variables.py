"""The manual names every environment variable that Fluffle reads for its users, and no other."""

import re

from tests.docs import ROOT, modules, reference, text_of

#: Variables for keys have two underscores, and follow one rule.
_VARIABLE = r"\bFLUFFLE(?:_[A-Z]+)+\b"
#: With these, a run informs the processes that it starts.
_INTERNAL = {"FLUFFLE_OWN_FILES", "FLUFFLE_READINGS", "FLUFFLE_SLOTS", "FLUFFLE_SWEEP"}
#: With this one, compose.yaml informs its aggregator.
_INTERNAL |= {"FLUFFLE_COMMAND"}


def read_by_fluffle() -> set[str]:
    """The variables whose names are in the source, and those that the commands' options get."""
    files = (path for package in modules.PACKAGES for path in (ROOT / package).rglob("*.py"))
    source = "\n".join(path.read_text(encoding="utf-8") for path in files)
    options = (option for _, command in reference.leaves() for option in command.params)
    of_options = {option.envvar for option in options if option.envvar}
    return {*re.findall(f'"({_VARIABLE})"', source), *of_options} - _INTERNAL


def test_the_reference_lists_every_variable() -> None:
    assert set(re.findall(_VARIABLE, text_of("docs/reference/index.md"))) == read_by_fluffle()

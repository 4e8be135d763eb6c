"""Says what protects a study's updates. If runs may differ, the weakest case counts."""

from collections.abc import Iterator, Mapping

from fluffle.base.errors import UserError
from fluffle.base.toml_text import value_text
from fluffle.schemas.study.proposals import Study
from fluffle.schemas.wire.protection import is_protection, parse_setting, protects_as_approved

STRATEGY = "aggregation.strategy"
SCAFFOLD = value_text("scaffold")
#: What each kind of ``[[update]]`` does. Only the first two protect.
_PROTECTING_STEPS = {
    "clip": "The site scales each update down to a length of at most {norm}, which limits how much "
    "its data can change the model.",
    "noise": "The site adds random noise with a standard deviation of {std} to each number of an "
    "update.",
}
_COMPRESSING_STEPS = ("quantise", "cast", "top_k", "random_k")


def cases_of(study: Study, key: str) -> list[str | None]:
    """Returns the values that a key may have; of a range, the ends. None: not set."""
    if (variation := study.varies.get(key)) is None:
        return [study.fixed_terms.get(key)]
    ends = [int(end) if end.is_integer() else end for end in variation.between or ()]
    texts = [*variation.values, *map(value_text, ends)]
    return [text or None for text in dict.fromkeys(texts)] or [None]


def weakest(study: Study, key: str) -> list[str]:
    """Returns the values that protect least; several if they have no order, and none if a run may
    lack the key.
    """
    cases = cases_of(study, key)
    if None in cases:
        return []
    return [one for one in cases if one and not any(is_weaker(key, o, one) for o in cases)]


def is_weaker(key: str, one: str | None, other: str | None) -> bool:
    """Returns whether the first value certainly protects less."""
    return (one is None or protects_as_approved(key, one, other)) and not protects_as_approved(
        key, other, one
    )


def may_send_variates(study: Study) -> bool:
    """Returns whether some run may use SCAFFOLD."""
    return SCAFFOLD in cases_of(study, STRATEGY)


def _unit_of(study: Study) -> str:
    if groups := [column.name for column in study.columns if column.role == "group"]:
        return f"for each patient: all rows with the same {groups[0]}"
    if study.columns:
        return "for each row and NOT for each patient, because no column names the patient"
    return "for each patient if the code gives the rows' groups, and otherwise for each row"


def protection_lines(study: Study) -> Iterator[str]:
    """Yields in words what protects the updates of every run. The settings have the exact keys."""
    keys = filter(is_protection, [*study.fixed_terms, *study.varies])
    least = {key: texts for key in keys if (texts := weakest(study, key))}
    has_variates = may_send_variates(study)
    if any(map(is_protection, study.varies)) or (has_variates and STRATEGY in study.varies):
        yield "The protection differs between runs. This is the weakest case:"
    cases = least.pop("update", [])
    for number, steps in enumerate(cases):
        yield from ["Or, in other runs:"] if number else []
        yield from _of_steps(steps)
    if not (least or cases):
        yield "none: the organiser can read each update as it is"
    if has_variates:
        yield (
            "With each update, the change of SCAFFOLD's control variate leaves: a mean gradient "
            "of the site's data, as large as the model. No clipping and no noise protects it."
        )
    yield from _of_tables(study, {key: " or ".join(texts) for key, texts in least.items()})


def _of_steps(text: str) -> list[str]:
    try:
        steps = parse_setting(text)
        lines = [*map(_of_step, steps)]
    except ValueError, TypeError, LookupError, UserError:  # the organiser has written the text
        return [f"This release cannot read the steps that change an update: {text}"]
    if all(step["kind"] in _COMPRESSING_STEPS for step in steps):
        lines.append("No step protects an update from the organiser.")
    return lines


def _of_step(step: Mapping[str, object]) -> str:
    kind = str(step["kind"])
    if kind in _PROTECTING_STEPS:
        return _PROTECTING_STEPS[kind].format_map(step)
    if kind in _COMPRESSING_STEPS:
        return f"The site compresses each update ({kind})."
    return f"The step {kind} changes each update. Only its code says whether it protects."


def _of_tables(study: Study, values: Mapping[str, str]) -> Iterator[str]:
    def value(key: str) -> str:
        return values.get(key, "(not fixed)")

    tables = {key.partition(".")[0] for key in values}
    if "dp_sgd" in tables:
        yield (
            "The site trains with noise (DP-SGD), so that its updates reveal little about any one "
            f"patient. Each run has an epsilon of at most {value('dp_sgd.epsilon')} at delta "
            f"{value('dp_sgd.delta')}, {_unit_of(study)}. A smaller epsilon protects more."
        )
        yield (
            "It clips and adds its noise beside the study's code, so it relies on the code that "
            "the site approves. The noise of [[update]] does not, because the site adds that."
        )
    if "secure_aggregation" in tables:
        yield (
            "The site masks each update (secure aggregation). The organiser can read only sums of "
            f"at least {value('secure_aggregation.min_clients')} sites, unless it works together "
            "with the helper that removes the masks."
        )
    if "privacy" in tables:
        yield (
            "The organiser promises to scale each update down to a length of "
            f"{value('privacy.clip_norm')}, and to add noise of "
            f"{value('privacy.noise_multiplier')} times this length to their sum (differential "
            "privacy). The aggregator does this after it has read the updates."
        )
        yield "The site refuses a run that declares less, but cannot see whether it gets the noise."

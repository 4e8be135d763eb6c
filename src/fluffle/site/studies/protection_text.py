"""Says what protects a study's updates. If runs may differ, the weakest case counts."""

from collections.abc import Iterator

from fluffle.base.toml_text import value_text
from fluffle.schemas.study.proposals import Study
from fluffle.schemas.wire.protection import is_protection, protects_as_approved

STRATEGY = "aggregation.strategy"
SCAFFOLD = value_text("scaffold")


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
    """Yields what protects the updates of every run."""
    keys = filter(is_protection, [*study.fixed_terms, *study.varies])
    least = {key: texts for key in keys if (texts := weakest(study, key))}
    has_variates = may_send_variates(study)
    if any(map(is_protection, study.varies)) or (has_variates and STRATEGY in study.varies):
        yield "The protection differs between runs. This is the weakest case:"
    yield from (f"{key} = {' or '.join(texts)}" for key, texts in least.items())
    if not least:
        yield "none: the organiser can read each update as it is"
    if has_variates:
        yield (
            "With each update, the change of SCAFFOLD's control variate leaves: a mean gradient "
            "of the site's data, as large as the model. No clipping and no noise protects it."
        )
    if "dp_sgd.epsilon" in least:
        yield f"DP-SGD gives this epsilon in each run, {_unit_of(study)}."
        yield (
            "It clips and adds its noise beside the study's code, so it relies on the code that "
            "the site approves. The noise of [[update]] does not, because the site adds that."
        )
    if any(key.startswith("privacy.") for key in least):
        yield "The aggregator applies [privacy] after it has read the updates."
        yield "The site refuses a run that declares less, but cannot see whether it gets the noise."

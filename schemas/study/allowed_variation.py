"""What may differ between the runs of one study. Values are TOML, and "" means "not set".

A study lists the values of each key that may vary. The organiser and the sites check a run with the
same function.
"""

from collections.abc import Mapping
from contextlib import suppress

from pydantic import Field, FiniteFloat

from fluffle.base.errors import UserError
from fluffle.base.toml_text import value_text
from fluffle.schemas.settings import Settings
from fluffle.schemas.wire.field_types import Strict
from fluffle.schemas.wire.protection import parse_setting, protects_as_approved

#: A person must be able to read them all.
MAX_VALUES = 100


class Variation(Strict):
    """The values that one key may have."""

    values: tuple[str, ...] = Field((), max_length=MAX_VALUES)
    #: The lowest and the highest number.
    between: tuple[FiniteFloat, FiniteFloat] | None = None

    def has(self, text: str) -> bool:
        """Returns whether this is one of the values."""
        if text in self.values:
            return True
        with suppress(ValueError):
            return self.between is not None and self.between[0] <= float(text) <= self.between[1]
        return False

    def allows(self, key: str, text: str) -> bool:
        """Returns whether this is one of the values, or protects more than one of them."""
        return self.has(text) or any(
            protects_as_approved(key, one or None, text or None) for one in self.values
        )

    def __str__(self) -> str:
        texts = [text or "not set" for text in self.values]
        if self.between:
            texts.append("from {:.15g} to {:.15g}".format(*self.between))
        return " or ".join(texts)


def single_terms(terms: Mapping[str, str]) -> dict[str, str]:
    """Returns a study's terms with a key for each parameter, such as ``task.parameters.width``."""
    single = dict(terms)
    for key, text in terms.items():
        with suppress(ValueError, UserError):  # the organiser has written the text
            if key.endswith("parameters") and isinstance(table := parse_setting(text), dict):
                del single[key]
                single |= {f"{key}.{name}": value_text(value) for name, value in table.items()}
    return single


def term_or_default(terms: Mapping[str, str], key: str) -> str:
    """Returns a key's value, also if the terms leave it out because it is the default."""
    table, _, name = key.partition(".")
    if key in terms or table not in ("task", "partition", "training"):
        return terms.get(key, "")
    field = Settings.table_types()[table].model_fields.get(name)
    return "" if field is None or field.default is None else value_text(field.default)

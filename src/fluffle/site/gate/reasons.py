"""Under a privacy budget, no reason that a site gives may depend on its patients.

No noise covers a text, and the mere choice between two texts can tell of one patient's cell. So a
reason leaves only if its code says that the data had no part in it. A reason without a code counts
as one that depends on them. An event with such a reason is withheld. A letter gets the same words
in the place of each, so that it tells no more than the absence of the figures does.
"""

from typing import Any

from pydantic import BaseModel

from fluffle.schemas.study.letters import Letter
from fluffle.schemas.study.proposals import ReleasedError, StudyStatuses
from fluffle.schemas.study.requests import is_on_purpose
from fluffle.schemas.wire.refusal_codes import RefusalCode
from fluffle.site.audit_log import is_text_field
from fluffle.site.measurements.patient_summary import NOT_NAMED

NO_REASON = "the site has a privacy budget, so it gives no reason"
_WITHOUT_DATA = (RefusalCode.DECIDED, RefusalCode.NOT_READY)
#: Among figures, a reason has no code. One that begins like these only names a key of the policy.
_OF_POLICY = ("the site's policy has no ", NOT_NAMED)


def may_depend_on_data(code: RefusalCode | None) -> bool:
    """Returns whether a reason with this code must stay at a site with a privacy budget."""
    return code not in _WITHOUT_DATA


def is_settled(refusal: str) -> bool:
    """Returns whether the organiser has no cause to ask again. Under a budget, a site answers a
    fault and too few patients alike.
    """
    return refusal == NO_REASON or is_on_purpose(refusal)


def without_reasons(letter: Letter, code: RefusalCode | None) -> Letter:
    """Returns a letter as it may leave under a privacy budget. code: that of its refusal."""
    is_of_people = isinstance(letter, ReleasedError | StudyStatuses)
    if is_of_people or not may_depend_on_data(code):
        return letter
    leaving: Letter = _replaced("", letter)
    return leaving


def _replaced(field: str, value: Any) -> Any:
    if isinstance(value, RefusalCode):
        return RefusalCode.FAILED  # or the code would tell "too few" from a fault
    if isinstance(value, BaseModel):
        return value.model_copy(update=_replaced(field, dict(value)))
    if isinstance(value, dict):
        return {key: _replaced(key, one) for key, one in value.items()}
    if isinstance(value, list):
        return [_replaced(field, one) for one in value]
    if isinstance(value, str) and value and is_text_field(field):
        is_of_policy = field != "refusal" and value.startswith(_OF_POLICY)
        return value if is_of_policy else NO_REASON
    return value

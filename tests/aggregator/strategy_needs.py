"""The parameters and buffers without which some strategies do not run."""

from typing import Any

#: What these strategies cannot do without.
NEEDS: dict[str, dict[str, Any]] = {
    "ringmaster": {"delay_threshold": 5},
    "norm-bounding": {"norm_bound": 3.0},
    "fedfix": {"trigger": "deadline"},
}
#: With fewer updates these withstand nobody, and are refused.
LARGER = ("krum", "multi-krum", "trimmed-mean")

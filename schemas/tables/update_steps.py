"""The experiment's ``[[update]]`` tables: steps that change an update before a client sends it."""

from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Discriminator, Field, Tag

from fluffle.schemas.transforms.clip_and_noise import Clip, Noise
from fluffle.schemas.transforms.custom import Custom
from fluffle.schemas.transforms.quantisation import Cast, Quantise
from fluffle.schemas.transforms.sparsification import Sparsify

__all__ = [
    "Bits",
    "Cast",
    "Clip",
    "Custom",
    "Noise",
    "Quantise",
    "Sparsify",
    "Steps",
    "UpdateStep",
    "remembers",
    "rounding_to",
]

#: The values of ``transfer.bits``.
Bits = Literal["auto", 16, 8]

MAX_STEPS = 8
#: The steps that come with Fluffle.
STEPS = {
    "clip": Clip,
    "noise": Noise,
    "top_k": Sparsify,
    "random_k": Sparsify,
    "cast": Cast,
    "quantise": Quantise,
}


def _tag(step: Any) -> str:
    kind = step.get("kind") if isinstance(step, dict) else getattr(step, "kind", None)
    return kind if isinstance(kind, str) and kind in STEPS else "custom"


UpdateStep = Annotated[
    Annotated[Clip, Tag("clip")]
    | Annotated[Noise, Tag("noise")]
    | Annotated[Sparsify, Tag("top_k")]
    | Annotated[Sparsify, Tag("random_k")]
    | Annotated[Cast, Tag("cast")]
    | Annotated[Quantise, Tag("quantise")]
    | Annotated[Custom, Tag("custom")],
    Discriminator(_tag),
]


def _check_step_order(steps: tuple[UpdateStep, ...]) -> tuple[UpdateStep, ...]:
    if sum(isinstance(step, Sparsify) for step in steps) > 1:
        raise ValueError("[[update]] can have top_k or random_k only once")
    if any(isinstance(step, Cast | Quantise) for step in steps[:-1]):
        raise ValueError("cast or quantise must be the last step")
    return steps


#: The steps, in the order in which clients apply them. The aggregator reverses the last step first.
Steps = Annotated[
    tuple[UpdateStep, ...],
    Field(strict=False, min_length=1, max_length=MAX_STEPS),
    AfterValidator(_check_step_order),
]


def rounding_to(bits: Bits) -> Cast | Quantise:
    """Returns the step for ``transfer.bits``. Unlike float16, bfloat16 holds large values, too."""
    if bits == 16:
        return Cast(kind="cast", dtype="bfloat16")
    return Quantise(kind="quantise", bits=bits)


def remembers(steps: tuple[UpdateStep, ...]) -> bool:
    """Returns whether one of these steps makes clients keep values for their next update."""
    return any(isinstance(step, Sparsify) and step.error_feedback for step in steps)

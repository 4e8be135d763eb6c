"""Checks before any training whether a model fits in a message."""

import math
from collections.abc import Callable, Mapping

from fluffle.base.sizes import human_bytes
from fluffle.schemas import UserError
from fluffle.schemas.codec import MAX_BODY_BYTES, MAX_HEAD_BYTES, MAX_RANK, MAX_TENSORS
from fluffle.schemas.tensors import DTYPES, Spec

#: The largest number of bytes that a message needs for each tensor, in addition to the tensor's
#: values and name.
_TABLE = 128


def check_message_size(
    sent: Spec, paths: Callable[[], Mapping[str, str]] = dict, copies: int = 1
) -> None:
    """Check that a model is not too large for a message.

    sent: the tensors in the message. paths: returns the names that users know, if ``sent`` has
    other names. copies: the number of tensors that are sent for each trainable tensor.
    """
    counts = {name: copies if name.startswith("trainable/") else 1 for name in sent}
    along = "" if copies == 1 else " with the tensors that the strategy adds"
    if (number := sum(counts.values())) > MAX_TENSORS:
        with_copies = f", or {number:,}{along}" if along else ""
        raise UserError(
            f"the model has {len(sent):,} tensors to send{with_copies}, but a message can contain "
            f"only {MAX_TENSORS:,}. Keep or freeze some weights with [weights], or combine several "
            "tensors into one."
        )
    for name, (_, shape) in sent.items():
        if len(shape) > MAX_RANK:
            raise UserError(
                f"the weight {paths().get(name, name)} has {len(shape)} dimensions, but a tensor "
                f"in a message can have at most {MAX_RANK}. Reshape this weight in the layer that "
                "uses it."
            )
    sizes = {
        name: math.prod(shape) * DTYPES[dtype].itemsize for name, (dtype, shape) in sent.items()
    }
    of_tensors = (counts[name] * (size + len(name) + _TABLE) for name, size in sizes.items())
    total = MAX_HEAD_BYTES + sum(of_tensors)
    if total <= MAX_BODY_BYTES:
        return
    largest = max(sizes, key=sizes.__getitem__)
    needed, limit = human_bytes(total), human_bytes(MAX_BODY_BYTES)
    if needed == limit:
        needed, limit = f"{total:,} bytes", f"{MAX_BODY_BYTES:,}"
    raise UserError(
        f"a message with the model needs {needed}{along}, but the limit is "
        f"{limit}. The largest weight, {paths().get(largest, largest)}, "
        f"needs {human_bytes(sizes[largest])}. Use a smaller model, or send fewer weights with "
        "weights.keep or weights.freeze. LoRA adapters, for example, have about 1 % of a model's "
        "weights."
    )

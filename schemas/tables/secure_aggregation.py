"""`[secure_aggregation]`: the aggregator sees only sums of updates. This module has the keys of the
table, with their limits.

docs/secure-aggregation.md lists what each party can see.
"""

import math
from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from fluffle.schemas.table_base import Arguments, MayChange, Positive, Table

#: The kinds of ``[[update]]`` steps that need not be reversed before updates are added up.
ADDITIVE = ("clip", "noise")
#: Sums are from -2^31 to 2^31 - 1.
CAPACITY = 2**31 - 1
#: The smallest allowed number of different values between 0 and ``max_value``. With coarser
#: rounding, a model would learn little.
COARSEST = 2**8
#: A larger ``admission.max_examples`` says nothing about the size of the largest client.
STATED_EXAMPLES = 1_000_000

PublicKey = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
#: Public signing keys, by client.
Keys = Annotated[dict[str, PublicKey], Field(min_length=1), AfterValidator(Arguments)]


class SecureTable(Table):
    """The aggregator sees only sums of updates; see docs/secure-aggregation.md."""

    #: The helper's public key (X25519, 64 hexadecimal digits), as ``fluffle helper`` prints it.
    #: Default: the run starts its own helper in its own process. Use this default only for
    #: simulations, because the operator of the run could then see every update.
    helper_key: PublicKey | None = None
    #: The helper unmasks only sums of at least this many different clients.
    min_clients: int = Field(3, ge=2, le=1_000_000)
    #: The largest weight of an update. The weight of each update is a whole number from 1 to
    #: max_weight, and stale updates get smaller weights. With a larger max_weight, the weights are
    #: more precise, but a sum can reveal more about the update with the largest weight.
    max_weight: int = Field(16, ge=1, le=65_536)
    #: The largest absolute value in a delta or in batch-norm statistics. If an update has a value
    #: above this limit, the client's training fails. With a smaller limit, values are rounded less.
    max_value: Positive = 1.0
    #: The public signing key of each site, as the site prints it. The helper then unmasks only
    #: signed updates, so the aggregator cannot invent clients. Only for runs without simulated
    #: clients.
    signing_keys: Annotated[
        Keys | None,
        MayChange(lambda before, now: bool(before) == bool(now)),  # only the keys may change
    ] = None
    #: The delta for which epsilon is reported, if clients clip and add noise with [[update]].
    #: Default: 1e-5.
    delta: Annotated[float, Field(gt=0, lt=1)] | None = None


class SecurePlan(Table):
    """What clients must know for secure aggregation, as a part of the plan."""

    helper_key: PublicKey
    min_clients: int = Field(ge=2)
    max_weight: int = Field(ge=1)
    max_value: Positive
    #: A value x is sent as the whole number nearest to scale * x. The scale is a power of two.
    scale: Positive
    #: Whether clients sign their updates.
    signed: Literal[True] | None = None


def scale_of(table: SecureTable, quorum: int) -> float:
    """Returns the factor s by which values are multiplied before they are rounded to whole numbers.
    The factor is the largest power of two with which a sum cannot overflow.

    The condition is max_weight * (1 + quorum * ceil(s * max_value)) <= ``CAPACITY``. A buffer has
    at most as many updates as its quorum. The term 1 stands for the small random number, below
    max_weight, that the helper adds to each value (``mask_sum_noise``).
    """
    most = (CAPACITY - table.max_weight) // (quorum * table.max_weight)
    scale = 2.0 ** math.floor(math.log2(max(most, 1) / table.max_value))
    return scale if math.ceil(scale * table.max_value) <= most else scale / 2


def run_scale(table: SecureTable | None, quorum: int) -> float:
    """Returns the factor by which this run multiplies values before it rounds them to whole
    numbers (``scale_of``). Clients and the aggregator use the same factor.
    """
    assert table is not None
    # The default quorum grows to three as sites join. Use three from the start, so that updates
    # that were sent before a site joined can still be decoded.
    return scale_of(table, max(quorum, 3))

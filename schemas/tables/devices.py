"""``[devices]``: the simulated devices of clients."""

from collections.abc import Mapping
from typing import Annotated, Any, Literal, Self

from pydantic import Field, ValidationInfo, model_validator

from fluffle.schemas.table_base import (
    STORED,
    Fraction,
    MayChange,
    NoEffect,
    NonNegative,
    NotWith,
    OnlyWith,
    PlanTable,
    Positive,
    Range,
)
from fluffle.schemas.tables.device_tables import HardwareTable, Trace, may_replace

#: The settings of each ``devices.preset``.
PRESETS: Mapping[str, Mapping[str, Any]] = {
    "article": {"delay": "exponential", "delay_s": 2.0, "delay_of": "turn", "dropout": 0.1},
    "phones": {
        "availability": "diurnal",
        "available": 0.3,
        "dropout": 0.1,
        "stragglers": 0.2,
        "delay": "log_normal",
        "delay_s": 60.0,
        "delay_shape": 1.0,
        "delay_of": "client",
        "latency_s": 0.1,
        "download_bytes_per_s": 2.5e6,
        "upload_bytes_per_s": 6e5,
    },
}


class DevicesTable(PlanTable):
    """The simulated devices: availability, dropouts, stragglers and delays. All keys are
    optional.
    """

    newer = ("delay_jitter", "client_delays_s", "delay_per")

    #: A set of default values for the other keys of this table. article: exponential delays of 2 s
    #: on average, and one turn in ten is lost. phones: slow and unreliable, and available for 30 %
    #: of the day.
    preset: Literal["article", "phones"] | None = None

    #: When a client can start a turn. diurnal: the chance of being available rises and falls once a
    #: day, at different hours for different clients. on_off: each client changes between available
    #: and unavailable at random times. trace: the times are in a CSV file with the columns
    #: client,start,end.
    availability: Literal["always", "diurnal", "on_off", "trace"] | None = None
    #: diurnal: the length of a day in seconds. Default: 86400.
    period_s: Annotated[Positive | None, OnlyWith("availability", ("diurnal",))] = None
    #: diurnal: the average share of available clients. Default: 0.5.
    available: Annotated[Fraction | None, OnlyWith("availability", ("diurnal",))] = None
    #: on_off: the average time for which a client is available, in seconds. Default: 600.
    on_s: Annotated[Positive | None, OnlyWith("availability", ("on_off",))] = None
    #: on_off: the average time for which a client is unavailable, in seconds. Default: 600.
    off_s: Annotated[Positive | None, OnlyWith("availability", ("on_off",))] = None
    #: trace: the path of the CSV, relative to the experiment file.
    trace: Annotated[
        Trace | None,
        OnlyWith("availability", ("trace",)),
        MayChange(may_replace),
    ] = None

    #: The probability that a turn is lost.
    dropout: Annotated[float, Field(ge=0, lt=1)] | None = None
    #: The moment at which a turn is lost. any: each lost turn gets one of the other moments at
    #: random. Default: any.
    dropout_at: Annotated[
        Literal["before_training", "after_training", "upload", "any"] | None, OnlyWith("dropout")
    ] = None

    #: The share of turns that do fewer epochs, as in FedProx.
    stragglers: Annotated[float, Field(ge=0, le=1)] | None = None
    #: How many epochs a straggler does, drawn uniformly from [low, high]. Default: [1,
    #: training.epochs].
    straggler_epochs: Annotated[
        Annotated[tuple[Annotated[int, Field(ge=1)], int], Field(strict=False)] | None,
        OnlyWith("stragglers"),
    ] = None
    #: In each block of this many turns, dropout and stragglers are exact shares instead of
    #: probabilities. With exact_of = 10 and stragglers = 0.9, nine turns of each block are
    #: stragglers, and chance decides which ones.
    exact_of: Annotated[int, Field(ge=2, le=1_000_000)] | None = None

    #: The distribution of a delay that is added to each training. FedBuff and FLSim use half_normal
    #: and log_normal.
    delay: (
        Literal[
            "constant", "uniform", "exponential", "normal", "half_normal", "log_normal", "pareto"
        ]
        | None
    ) = None
    #: The average delay in seconds.
    delay_s: Annotated[NonNegative | None, OnlyWith("delay")] = None
    #: The shape of the delay's distribution. normal: the standard deviation as a share of the
    #: average (default 0.3). log_normal: sigma. pareto: the exponent, which must be above 1.
    delay_shape: Annotated[
        Positive | None, OnlyWith("delay", ("normal", "log_normal", "pareto"))
    ] = None
    #: client: draw one delay for each client. turn: draw a delay for each turn. Default: turn.
    delay_of: Annotated[Literal["client", "turn"] | None, OnlyWith("delay")] = None
    #: In each turn, a client's delay is drawn again from a normal distribution around the client's
    #: own average. This is the standard deviation, as a share of that average.
    delay_jitter: Annotated[NonNegative | None, OnlyWith("delay_of", ("client",))] = None
    #: Up to 64 pairs [average, standard deviation] in seconds. Client 0 gets the first pair, client
    #: 1 the second, and after the last pair the list begins again. Each turn draws its delay from a
    #: normal distribution with these numbers.
    client_delays_s: Annotated[
        Annotated[tuple[Range, ...], Field(strict=False, min_length=1, max_length=64)] | None,
        NotWith("delay"),
    ] = None
    #: How often the delay occurs. turn: once in each training. step: in each step of the optimizer.
    #: Default: turn.
    delay_per: Literal["turn", "step"] | None = None
    #: The time that a device needs to train on one example, in seconds.
    seconds_per_example: Annotated[NonNegative | None, NotWith("hardware")] = None
    #: The network's latency for each message, in seconds.
    latency_s: Annotated[NonNegative | None, NotWith("hardware")] = None
    #: The speed at which a device downloads a model, in bytes per second.
    download_bytes_per_s: Annotated[Positive | None, NotWith("hardware")] = None
    #: The speed at which a device uploads an update, in bytes per second.
    upload_bytes_per_s: Annotated[Positive | None, NotWith("hardware")] = None
    #: The share of hostile clients, to test robust strategies. Hostile clients train, but send
    #: their update with the opposite sign.
    byzantine: Annotated[float, Field(ge=0, le=1)] | None = None
    #: Hostile clients multiply their updates by this factor. Default: 1.
    byzantine_scale: Annotated[Positive | None, OnlyWith("byzantine")] = None
    #: The path of a CSV with the columns seconds_per_example, latency_s, download_bytes_per_s and
    #: upload_bytes_per_s. With a column client, each client gets the row with its name or
    #: number, and otherwise a random row.
    hardware: Annotated[HardwareTable | None, MayChange(may_replace)] = None

    @model_validator(mode="after")
    def _check_consistent(self, info: ValidationInfo) -> Self:
        if info.context != STORED:
            shape = self.effective("delay_shape")
            if self.effective("delay") == "pareto" and shape is not None and shape <= 1:
                raise ValueError(
                    f"devices.delay_shape = {shape:g} must be above 1: otherwise, a pareto delay "
                    "has no average"
                )
            if self.availability == "trace" and self.trace is None:
                raise ValueError(
                    "devices.availability = 'trace' needs devices.trace, the path of a CSV file"
                )
        if self.delay_per and not (self.effective("delay") or self.client_delays_s):
            raise NoEffect("devices.delay_per", "without devices.delay or devices.client_delays_s")
        if self.exact_of is None:
            return self
        shares = {key: self.effective(key) for key in ("dropout", "stragglers")}
        if not any(shares.values()):
            raise NoEffect("devices.exact_of", "without dropout or stragglers")
        for key, share in shares.items():
            count = (share or 0.0) * self.exact_of
            if abs(count - round(count)) > 1e-6:
                raise ValueError(
                    f"devices.{key} = {share:g} would be {count:g} of {self.exact_of} turns, which "
                    f"is not a whole number. Change devices.{key} or devices.exact_of"
                )
        return self

    def effective(self, key: str) -> Any:
        """Returns the key's value from this table or, if the key is not set, from the preset."""
        given = getattr(self, key)
        preset = PRESETS[self.preset] if self.preset else {}
        return preset.get(key) if given is None else given

    @property
    def with_preset(self) -> DevicesTable:
        """A copy of the table. If the user has not set a key, it has the preset's value."""
        preset = PRESETS[self.preset] if self.preset else {}
        return DevicesTable.model_validate({**preset, **self.model_dump(exclude_none=True)})

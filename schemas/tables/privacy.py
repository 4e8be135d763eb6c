"""`[privacy]`: central differential privacy for clients.

With ``noise = "seeded"``, the ledger has the secret from which the noise is computed. To delete it
after the run, run the command below, and then delete ``ledger.sha256``, because the ledger has
changed. Backups keep the secret::

    sqlite3 RUN/ledger.sqlite "PRAGMA secure_delete = ON; DELETE FROM meta WHERE key = 'noise_seed'"
"""

from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from fluffle.plugins.registry import MECHANISM
from fluffle.schemas.table_base import (
    Fraction,
    KeywordArguments,
    NoEffect,
    OnlyWith,
    Positive,
    Table,
)


class PrivacyTable(Table):
    """Central differential privacy for clients; see docs/privacy.md."""

    #: The largest L2 norm of an update over all trainable weights (C). Larger updates are scaled
    #: down to this norm. With clip_quantile, this is the first value of C.
    clip_norm: Positive
    #: update: clip an update as a whole. tensor: clip each of the update's m tensors to the norm
    #: clip_norm / sqrt(m).
    clip_by: Literal["update", "tensor"] = "update"
    #: Adapt C to this quantile of the updates' norms, for example 0.5 for the median (arXiv
    #: 1905.03871). Default: C does not change.
    clip_quantile: Fraction | None = None
    #: How fast C adapts: a version changes it by at most a factor of exp(clip_rate), apart from
    #: noise.
    clip_rate: Annotated[Positive, OnlyWith("clip_quantile")] = 0.2
    #: The standard deviation of the noise that protects the adaptation of C. To adapt C, the
    #: aggregator counts the updates whose norm is at most C, and adds this noise to the count. With
    #: more noise on the count, the updates themselves need less noise. Default: a twentieth of the
    #: quorum, but at least noise_multiplier.
    clip_bit_noise: Annotated[Positive | None, OnlyWith("clip_quantile")] = None
    #: The standard deviation of the noise on the sum of a buffer, in units of ``clip_norm`` (z).
    noise_multiplier: Positive
    #: The delta for which epsilon is reported. Choose a value well below 1 / number of clients.
    delta: Annotated[float, Field(gt=0, lt=1)] = 1e-5
    #: gaussian: independent noise in every version. banded-mf: noise that later versions partly
    #: cancel (arXiv 2306.08153). banded-mf needs participation.selection = 'min-separation', whose
    #: parameter separation is the number of bands. You can also name FILE.py:Class beside the
    #: experiment file, or a mechanism of an installed package.
    mechanism: str = Field("gaussian", max_length=256)
    #: Keyword arguments of your own mechanism.
    parameters: KeywordArguments | None = None
    #: How a cohort is selected. poisson: each client independently and secretly, with probability
    #: participation.sampling_rate. The secrecy makes epsilon smaller. Default: cohorts of a fixed
    #: size, selected without secrecy.
    sampling: Literal["poisson"] | None = None
    #: The source of the noise under the real clock. system: the operating system; the noise is not
    #: stored. seeded: a secret in the run folder, so that ``fluffle verify --replay`` works. Anyone
    #: who has this folder can then remove the noise.
    noise: Literal["system", "seeded"] = "system"

    @model_validator(mode="after")
    def _check_consistent(self) -> Self:
        if self.clip_quantile is not None and self.clip_by == "tensor":
            raise ValueError(
                "privacy.clip_quantile does not work with privacy.clip_by = 'tensor': remove one "
                "of these keys"
            )
        if self.clip_bit_noise is not None and self.clip_bit_noise <= self.noise_multiplier / 2:
            raise ValueError(
                "privacy.clip_bit_noise must be more than half of privacy.noise_multiplier. "
                "clip_bit_noise hides how many updates have a norm below the clipping bound. A "
                "smaller value would weaken the protection that privacy.noise_multiplier gives"
            )
        if self.parameters is not None and self.mechanism in MECHANISM.own:
            raise NoEffect("privacy.parameters", f"with privacy.mechanism = {self.mechanism!r}")
        if self.sampling and self.mechanism != "gaussian":
            raise ValueError("privacy.sampling = 'poisson' needs privacy.mechanism = 'gaussian'")
        return self

"""Computes epsilon for each version of a run with ``[privacy]``. Epsilon measures what the run has
revealed about any one client so far.

A version adds N(0, (z C)^2) to a sum that no update changes by more than C. If turns overlap, a
client can have two updates in version v. If a client has m_v updates, its protection is weaker: it
is the same as for one update with the noise z / m_v. All versions together give the client the same
protection as one update with the noise z / sqrt(sum_v m_v^2), because Gaussian mechanisms add up
exactly. The reported epsilon belongs to the client with the most updates. Other clients have a
smaller epsilon.

Poisson sampling makes epsilon smaller, because nobody knows whether a client was selected. The
smaller epsilon is the effect of *amplification by sampling*. Amplification needs a random and
secret selection. Without Poisson sampling, the selection is not secret, because it follows from a
seed that is sent with the model. Asynchronous participation depends on speed, not on chance.

Epsilon compares a run with a neighbouring run, in which zeros replace the updates of one client.
The *schedule* of the two runs is the same: which clients are in which version, and how often. This
definition of neighbouring runs is called zero-out adjacency (Kairouz et al. 2021, arXiv 2103.00039,
definition 1.1). Epsilon says nothing about a run without this client. A buffer closes when it has
enough updates. If one client were absent, updates of others would take its place, and all later
versions would have other clients. Hence the schedule must not depend on the clients' data.
``caveats`` lists the reasons why a run's schedule may depend on these data.
"""

import hashlib
import json
import logging
import secrets
from collections.abc import Mapping
from math import inf
from pathlib import Path
from typing import Any

from fluffle.aggregator.ledger.earlier import refuse_preview_noise
from fluffle.aggregator.ledger.facts import distributed_privacy, patient_privacy, totals
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.mechanisms.base import Sensitivity
from fluffle.aggregator.mechanisms.noise import KEY_BYTES, NoiseSource, seeded_noise, system_noise
from fluffle.aggregator.mechanisms.registry import column_of
from fluffle.base.logs import WarnOnce
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.privacy_accounting import Gaussian, epsilon_of

_warn = WarnOnce(logging.getLogger(__name__))

#: The definition of neighbouring runs, printed with every epsilon.
ADJACENCY = (
    "protects the data of each client, if these data do not affect which clients train, and when"
)

INITIAL_CAVEAT = (
    "epsilon does not include the data from which version 0 was trained, because version 0 came "
    "from --initial. If version 0 was trained in a run with [privacy], add that run's epsilon"
)


def privacy_of(ledger: LedgerReader) -> dict[str, Any] | None:
    """Returns the part of the summary about privacy. Returns None if neither the aggregator nor the
    clients add noise.

    ``epsilon`` measures what the run has revealed about any one client, or with ``[dp_sgd]`` about
    any one patient. ``epsilon`` is None if the accounting library is not installed, or if no
    epsilon can be computed.
    """
    experiment = ledger.experiment
    delta = _delta_of(experiment)
    if delta is None:
        return None
    try:
        spent = epsilons(ledger)
    except UserError as error:  # the aggregator's image lacks dp-accounting
        _warn(f"Epsilon is left out here: {error}")
        spent = []
    adjacency = ADJACENCY if experiment.privacy else distributed_privacy.ADJACENCY
    return {
        "epsilon": round(spent[-1][1], 4) if spent else None,
        "delta": delta,
        "adjacency": patient_privacy.adjacency(ledger) if experiment.dp_sgd else adjacency,
        "caveats": caveats(ledger),
        **(patient_privacy.details(ledger, delta) if experiment.dp_sgd and spent else {}),
    }


def _delta_of(experiment: Experiment) -> float | None:
    """Returns the delta of the reported epsilon. Returns None if the run reports no epsilon."""
    if table := experiment.privacy or experiment.dp_sgd:
        return table.delta
    if distributed_privacy.clip_norm_and_sigma(experiment) is None:
        return None
    secure = experiment.secure_aggregation
    return (secure and secure.delta) or distributed_privacy.DELTA


def caveats(ledger: LedgerReader) -> list[str]:
    """Returns the reasons why the run may reveal more than its epsilon says, one line each."""
    experiment = ledger.experiment
    found = []
    if ledger.began_with_file():
        found.append(INITIAL_CAVEAT)
    if ledger.meta.get("clock") == "virtual":
        found.append("under the virtual clock, the noise comes from the seed, so it hides nothing")
    if experiment.dp_sgd is not None:
        return found + patient_privacy.caveats(ledger)
    if experiment.residents:
        found.append(
            "a site whose policy has [privacy] reads another epsilon, because it relies only on "
            "its own noise, compares with any other data, and adds up all its runs"
        )
    if experiment.privacy is None:
        found.append(
            "if t of the K clients in a buffer work together, they can subtract their own noise. "
            "After this subtraction, only the noise of the other K - t clients protects the data"
        )
        if not distributed_privacy.is_rounding_safe(experiment):
            found.append(
                "there is no epsilon, because the noise is too small for the fixed-point numbers "
                "in which clients send their updates. Choose a smaller "
                "secure_aggregation.max_value or max_weight"
            )
    if experiment.samples_secretly:
        found.append(
            "epsilon is valid only against people who do not know which clients were selected. "
            "People who only read the models do not know the selection, but workers and the broker "
            "do"
        )
    if experiment.participation.selection not in ("uniform", "min-separation"):
        found.append(
            f"{experiment.participation.selection} selects the clients: if this selection uses "
            "results of the clients' data, these data affect which clients train, and when"
        )
    if failed := totals.failures(ledger):
        found.append(
            f"{failed} trainings failed, and the run went on without them: if a training failed "
            "because of the client's data, these data affect which clients train, and when"
        )
    late = ledger.count("versions WHERE closed_by IN ('deadline', 'absences')")
    dropouts = ledger.count("dropouts")
    if late or dropouts:
        found.append(
            f"the deadline or absent clients closed {late} versions, and {dropouts} turns were not "
            "answered in time: if the duration of a training depends on the client's data, these "
            "data affect which clients train, and when"
        )
    clipped = ("too_long", "not_finite", "too_many_examples")
    if refused := sum(
        n for reason, n in totals.rejections_by_reason(ledger).items() if reason in clipped
    ):
        found.append(
            f"{refused} updates were rejected because of their contents, so the clients' data "
            "affect which updates count"
        )
    if experiment.participation.mode == "concurrent" or experiment.participation.over_selection > 1:
        found.append(
            "fast clients are in more versions than slow clients: if the duration of a training "
            "depends on the client's data (for example, on the number of examples), these data "
            "affect which clients train, and when"
        )
    return found


def new_secrets(experiment: Experiment, clock: str, code: Path | None = None) -> dict[str, str]:
    """Returns the secrets that the ledger stores for a new run with ``[privacy]``.

    noise_column: relates the noise of different versions. noise_seed: the seed of the noise, if the
    noise must be repeatable. sampling_key: the key for choosing cohorts. Under the virtual clock,
    ``noise_seed`` and ``sampling_key`` depend only on the experiment's seed. So a simulation can be
    repeated, but it protects no data.
    """
    table = experiment.privacy
    assert table is not None
    found = {"noise_column": json.dumps(column_of(experiment, code))}
    wanted = {
        "noise_seed": clock == "virtual" or table.noise == "seeded",
        "sampling_key": experiment.samples_secretly,
    }
    for name in (name for name, needed in wanted.items() if needed):
        text = f"{name}:{experiment.experiment.seed}"
        virtual = hashlib.sha256(text.encode()).hexdigest()
        found[name] = virtual if clock == "virtual" else secrets.token_hex(KEY_BYTES)
    return found


def noise_of(meta: Mapping[str, str], again: bool = False) -> tuple[NoiseSource, tuple[float, ...]]:
    """Returns the function that makes the run's noise. Also returns the first column of the matrix
    that relates the noise of different versions (``fluffle.aggregator.mechanisms``).

    again: whether the function must return the same noise as during the run, for a replay. Raises:
    UserError if the noise cannot be repeated.
    """
    if again:
        refuse_preview_noise(meta)
    column = _column(meta)
    if "noise_seed" in meta:
        return seeded_noise(bytes.fromhex(meta["noise_seed"])), column
    if again and "noise_column" in meta:
        raise UserError(
            "the versions of this private run cannot be recomputed: the noise came from the "
            "operating system and was not stored. For runs that you want to replay, set "
            "privacy.noise = 'seeded'"
        )
    return system_noise(), column


def _column(meta: Mapping[str, str]) -> tuple[float, ...]:
    return tuple(json.loads(meta.get("noise_column", "[1.0]")))


def epsilons(ledger: LedgerReader) -> list[tuple[int, float]]:
    """Returns the epsilon of each version from 1 on, as pairs (version, epsilon). The list is empty
    if the run reports no epsilon.

    Raises: UserError if dp-accounting is not installed.
    """
    experiment = ledger.experiment
    table = experiment.privacy
    delta = _delta_of(experiment)
    if delta is not None and experiment.dp_sgd is not None:
        return [*enumerate(patient_privacy.epsilons_by_version(ledger, delta), 1)]
    if delta is None or (table is None and not distributed_privacy.is_rounding_safe(experiment)):
        return []
    if table is None:
        multipliers = distributed_privacy.multipliers(ledger, experiment)
    elif table.sampling is None:
        multipliers = _multipliers(ledger, table.noise_multiplier)
    else:
        return _sampled(experiment, ledger.latest_version())
    known = {z: 0.0 if z == inf else epsilon(z, delta) for z in set(multipliers)}
    return [(version, known[z]) for version, z in enumerate(multipliers, 1)]


def _multipliers(ledger: LedgerReader, z: float) -> list[float]:
    """Returns the same as ``distributed_privacy.multipliers``, for noise that the aggregator has
    added.
    """
    sensitivity = Sensitivity(_column(ledger.meta))
    largest: dict[int, float] = {}
    for version, client, times in ledger.query(
        "SELECT version, client, COUNT(*) FROM updates WHERE disposition = 'counted'"
        " AND version > 0 GROUP BY version, client ORDER BY version"
    ):
        squared = sensitivity.add(client, version, times)
        largest[version] = max(squared, largest.get(version, 0.0))
    return distributed_privacy.multipliers_by_version(z, largest, ledger.latest_version())


def _sampled(experiment: Experiment, versions: int) -> list[tuple[int, float]]:
    """Returns the epsilons with Poisson sampling: all clients have the same chance in each
    version.
    """
    table = experiment.privacy
    assert table is not None
    one = Gaussian(table.noise_multiplier, experiment.participation.sampling_rate)
    return [
        (version, epsilon_of({one: version}, table.delta)) for version in range(1, versions + 1)
    ]


def epsilon(noise_multiplier: float, delta: float) -> float:
    """Returns the epsilon of one sum with Gaussian noise, if one client can change this sum by at
    most 1.
    """
    return epsilon_of({Gaussian(noise_multiplier): 1}, delta)

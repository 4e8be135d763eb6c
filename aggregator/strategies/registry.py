"""Makes the strategy of an experiment. Other tables of the experiment, such as ``[privacy]``, add
wrappers to the strategy.
"""

from dataclasses import replace
from pathlib import Path

from fluffle.aggregator.disk_space import Disk
from fluffle.aggregator.mechanisms.noise import NoiseSource
from fluffle.aggregator.strategies.arithmetic.adaptive_clipping import AdaptiveNorm
from fluffle.aggregator.strategies.base import Parameters, Strategy, listener_of, unwrap_strategy
from fluffle.aggregator.strategies.custom import CustomStrategy, custom_strategy
from fluffle.aggregator.strategies.extras import check_fits, is_built_in, methods_of
from fluffle.aggregator.strategies.methods.balanced.strategy import Balanced
from fluffle.aggregator.strategies.wrappers.central_privacy import Private
from fluffle.aggregator.strategies.wrappers.reduce_on_plateau import Plateau
from fluffle.aggregator.strategies.wrappers.secure_aggregation import Masked
from fluffle.schemas import Experiment, UserError
from fluffle.schemas.tables.aggregation import CustomParameters


def make_strategy(
    experiment: Experiment,
    code: Path | None = None,
    is_earlier: bool = False,
    disk: Disk | None = None,
) -> Strategy:
    """Returns the strategy that the experiment's table ``[aggregation]`` describes. With
    ``[secure_aggregation]``, the strategy can add masked updates.

    code: the folder of users' files. Default: the current folder.
    is_earlier: whether a release before 0.3.0 began the run.
    disk: where balanced keeps large deltas. Default: in memory.
    Raises: UserError if the strategy cannot be loaded, or does not work with the rest of the
    experiment.
    """
    table = experiment.aggregation
    if isinstance(table, CustomParameters):
        strategy = custom_strategy(experiment, code or Path(), is_earlier)
    else:
        assert isinstance(table, Parameters)
        strategy = table.make(experiment)
        if isinstance(strategy, Balanced):
            strategy = replace(strategy, disk=disk)
        if methods_of(strategy) and not is_built_in(experiment):
            strategy = CustomStrategy(strategy, is_earlier)
    check_fits(strategy, experiment)
    if table.plateau_patience is not None:
        best_by = experiment.experiment.best_by
        patience, factor = table.plateau_patience, table.plateau_factor
        strategy = Plateau(strategy, patience, factor, best_by)
    if table.deterministic and listener_of(strategy) is not None:
        raise UserError(
            "A strategy that uses evaluations does not work with aggregation.deterministic, "
            "because evaluations arrive at different times in each run."
        )
    if experiment.update_steps and strategy.sends == "weights":
        key = "[[update]]" if experiment.update else "transfer.bits"
        raise UserError(
            f"{key} changes deltas, but with {table.strategy}, clients send weights. Choose "
            "another aggregation.strategy, such as balanced."
        )
    return Masked.around(strategy, experiment)


def find_user_strategy(strategy: Strategy) -> CustomStrategy | None:
    """Returns the user's strategy within these wrappers; None if the strategy is built in."""
    inside = unwrap_strategy(strategy)
    return inside if isinstance(inside, CustomStrategy) else None


def with_privacy(
    strategy: Strategy,
    experiment: Experiment,
    noise: NoiseSource,
    column: tuple[float, ...] = (1.0,),
) -> Strategy:
    """Returns the strategy. If the experiment has the table ``[privacy]``, the strategy clips
    updates and adds noise.

    noise, column: the results of ``fluffle.aggregator.ledger.facts.epsilon.noise_of``.
    """
    table = experiment.privacy
    if table is None:
        return strategy
    expected = None
    if experiment.samples_secretly:
        expected = experiment.participation.sampling_rate * experiment.task.clients
    adaptive = None
    if table.clip_quantile is not None:
        bit_noise = table.clip_bit_noise or max(experiment.quorum / 20, table.noise_multiplier)
        adaptive = AdaptiveNorm(table.clip_quantile, table.clip_rate, bit_noise)
    return Private(
        strategy,
        table.clip_norm,
        table.noise_multiplier,
        noise,
        column,
        by_tensor=table.clip_by == "tensor",
        adaptive=adaptive,
        expected=expected,
    )

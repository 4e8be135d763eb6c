"""Finds the privacy mechanisms of a Flower app, so that no run trains without them.

On a grid they run as they are. If Fluffle's strategy replaces the app's, mechanisms in the server
would be lost, while mods of the ClientApp still run.
"""

from collections.abc import Mapping
from typing import Any

from fluffle.flower.internals import parts_of
from fluffle.schemas import UserError

_STRATEGIES = ("DifferentialPrivacy", "DPFedAvg")
#: Flower's wrappers that need nothing from clients, so that ``[privacy]`` can take their place.
_ON_THE_SERVER = "DifferentialPrivacyServerSide"

SECURE_AGGREGATION = (
    "Fluffle's aggregation cannot replace the app's, because the app protects its clients' privacy "
    "with Flower's secure aggregation. To use Fluffle's own, remove the workflow and its mod from "
    "the app, and set [secure_aggregation]; see docs/secure-aggregation.md."
)


def wrapped_strategies(strategy: Any) -> list[Any]:
    """Returns the strategy, and all strategies that it contains, the outermost first."""
    strategies = [strategy]
    for outer in strategies:
        for value in getattr(outer, "__dict__", {}).values():
            aggregates = any(hasattr(type(value), m) for m in ("aggregate_train", "aggregate_fit"))
            if aggregates and not any(value is known for known in strategies):
                strategies.append(value)
    return strategies


def private_part(strategy: Any) -> Any:
    """Returns the strategy, or the one inside it, that has Flower's differential privacy. Returns
    None if there is none.
    """
    for part in wrapped_strategies(strategy):
        if any(_is_flowers(kind, *_STRATEGIES) for kind in type(part).__mro__):
            return part
    return None


def without_wrapper(strategy: Any) -> Any:
    """Returns the strategy inside Flower's differential privacy on the server. Returns any other
    strategy as it is.
    """
    return strategy.strategy if _is_flowers(type(strategy), _ON_THE_SERVER) else strategy


def check_strategy(strategy: Any, asked: Mapping[str, Any]) -> None:
    """Raises: UserError if the app's strategy has differential privacy, and the run would not.

    asked: the user's own tables.
    """
    inner = without_wrapper(strategy)
    if (private := private_part(inner)) is not None:
        raise UserError(
            f"{_would_lose(private)} Remove this wrapper and its clipping mod from the app, and "
            "set privacy.clip_norm and privacy.noise_multiplier; see docs/privacy.md."
        )
    if inner is not strategy and not asked.get("privacy"):
        keys = {
            "privacy.clip_norm": strategy.clipping_norm,
            "privacy.clip_quantile": getattr(strategy, "target_clipped_quantile", None),
            "privacy.noise_multiplier": strategy.noise_multiplier,
            "aggregation.weighting": "uniform",
        }
        settings = [f"--set {key}={value}" for key, value in keys.items() if value is not None]
        raise UserError(
            f"{_would_lose(strategy)} To let Fluffle clip the updates and add noise, add "
            + " ".join(settings)
        )


def _would_lose(strategy: Any) -> str:
    return (
        "Fluffle's aggregation cannot replace the app's, because the run would lose the "
        f"differential privacy of {type(strategy).__name__}."
    )


def check_client(client_app: Any) -> None:
    """Raises: UserError if the ClientApp takes part in Flower's secure aggregation."""
    for part in parts_of(client_app):
        if _is_flowers(part, "secagg"):
            raise UserError(SECURE_AGGREGATION)


def is_secure_workflow(workflow: Any) -> bool:
    """Returns whether this workflow of Flower's older API is a secure aggregation."""
    return any(_is_flowers(kind, "SecAgg") for kind in type(workflow).__mro__)


def _is_flowers(definition: Any, *prefixes: str) -> bool:
    """Returns whether Flower defines this class or function, with one of these names' prefixes."""
    of_flower = str(getattr(definition, "__module__", "")).startswith("flwr.")
    return of_flower and getattr(definition, "__name__", "").startswith(prefixes)

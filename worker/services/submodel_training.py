"""Trains a turn that may have a submodel (``fluffle.schemas.submodel``).

An ``ArrayTask`` gets the submodel's arrays as they are. The other engines train the whole model,
with zeros around the submodel. While these stay zero, they add nothing to any sum, and the model
computes what a narrow one would. Tensors that the submodel lacks are the client's own.
"""

from collections.abc import Callable
from dataclasses import replace

import numpy as np

from fluffle.schemas import Tensors, UserError
from fluffle.schemas.submodel import OWN, Submodel, extract_submodel, insert_submodel
from fluffle.schemas.tensors import FROZEN, model_groups
from fluffle.worker.engines.registry import engine_for
from fluffle.worker.services.turn import TrainClient
from fluffle.worker.services.turn_answers import check_result
from fluffle.worker.training.interface import LocalTrainer, TrainingResult


def train_turn(
    trainer: LocalTrainer,
    step: TrainClient,
    state: Tensors | None,
    stop: Callable[[], bool] | None = None,
    is_secret: bool = False,
) -> TrainingResult:
    """As ``LocalTrainer.train``. The result has the tensors of the turn's submodel, if it has one.

    state: what the client has kept. is_secret: as in ``Job.with_secret_seed``.
    """
    job = step.job(state).with_secret_seed() if is_secret else step.job(state)
    base = step.base
    submodel = job.submodel
    plan = step.model.plan
    if submodel is None or engine_for(plan).builds_submodels:
        return trainer.train(base, job, stop)
    model = model_groups(step.model.tensors)
    own = [name for name in model if name not in submodel and name != FROZEN]
    if own and not plan.keeps_state:
        raise UserError(
            "a client keeps the weights that its submodel lacks: set training.keep_state = true, "
            f"or add {own[0]} to the submodel"
        )
    around = model | {name: np.zeros_like(model[name]) for name in submodel}
    around |= _own_tensors(own, state or {}, trainer)
    trained = trainer.train(base | insert_submodel(base, submodel, around), job, stop)
    check_result({}, trained.tensors)  # the update would not show all values that are not finite
    _check_zeros(trained.tensors, submodel)
    replaced = {name: index for name, index in submodel.items() if name in trained.extra}
    return replace(
        trained,
        tensors=_copied_from(trained.tensors, submodel),
        extra=trained.extra | _copied_from(trained.extra, replaced),
        state=trained.state | {OWN + name: trained.tensors[name] for name in own},
    )


def _own_tensors(names: list[str], state: Tensors, trainer: LocalTrainer) -> Tensors:
    """Returns these tensors as the client has kept them, or else as the task builds them."""
    kept = {name: state[OWN + name] for name in names if OWN + name in state}
    first = trainer.initial() if len(kept) < len(names) else {}
    return {name: kept[name] if name in kept else first[name] for name in names}


def _copied_from(whole: Tensors, submodel: Submodel) -> Tensors:
    """A view would keep the whole tensor in memory."""
    return {name: array.copy() for name, array in extract_submodel(whole, submodel).items()}


def _check_zeros(whole: Tensors, submodel: Submodel) -> None:
    """Raises: UserError if the training has changed a value around the submodel."""
    for name, index in submodel.items():
        array = whole[name]
        has_changed = np.count_nonzero(array) > np.count_nonzero(array[index])
        if has_changed and name.startswith("trainable/"):
            raise UserError(
                "zeros around the submodel do not act like a narrow model (docs/submodels.md): "
                f"the training changed them in {name}"
            )

"""Judges the content of a site's message: whether it may leave, and in which form.

With secure aggregation, a masked update cannot be checked. So the service submits an unmasked
update. The judge checks the tensors, and then masks them.
"""

import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np

from fluffle.broker import Envelope
from fluffle.schemas import ClientFailed, ClientUpdate, DecodeError, Evaluation, Plan, UserError
from fluffle.schemas.decoded_headers import lost_version_in
from fluffle.schemas.metrics.site_metrics import site_of
from fluffle.schemas.tables.update_steps import Clip
from fluffle.schemas.wire.auc_bins import AUC_BINS, AucBins
from fluffle.schemas.wire.headers import LOST_VERSION, NO_EVALUATIONS, RATIONED
from fluffle.site.gate.budgets import HOUR_S, Budgets
from fluffle.site.measurements.held_out_metrics import warn_of_no_bins
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.studies.approved_usage import USES, Use
from fluffle.site.studies.patient_account import CHARGE
from fluffle.site.studies.task_choice import ChosenTask
from fluffle.worker.services.masker import Masker

_log = logging.getLogger(__name__)

#: A clipped update may be longer than the norm by this factor, because of rounding.
_SLACK = 1.001


class Withheld(Exception):
    """The reason why a message must not be sent."""


def withhold_if(why: str) -> None:
    """Raises: Withheld if there is a reason."""
    if why:
        raise Withheld(why)


@dataclass(frozen=True)
class ContentChecker:
    """Applies the policy and the approval of one moment. It sends nothing and counts nothing."""

    policy: SitePolicy
    choice: ChosenTask | None
    budgets: Budgets
    #: For each (run, version, attempt) that the site has received: the plan.
    plans: Mapping[tuple[str, int, int], Plan]
    signing_key: bytes | None

    def objection_to(self, plan: Plan) -> str:
        """Returns the objection to training with this plan, or ""."""
        return (
            self._masker.objection_to(plan)
            or self.policy.objection_to(plan)
            or self.budgets.objection_to_privacy_cost(self.policy, plan)
        )

    def objection_to_use(self, use: Use) -> str:
        """Returns why the approval covers no further use of this kind, or ""."""
        approval = self.choice.approval if self.choice else None
        return self.budgets.usage.objection(approval, use) if approval else ""

    def check(self, envelope: Envelope) -> tuple[dict[str, object], Envelope]:
        """Decide whether a message may leave the site. Returns the message's privacy cost, as
        fields of the audit log, and the message to send.

        Raises: Withheld if the policy or the approval forbids the message.
        """
        try:
            message = envelope.message()
        except DecodeError as error:
            raise Withheld(f"not a message of Fluffle ({error})") from None
        cost: dict[str, object] = {}
        if isinstance(message, ClientUpdate) and message.sends == "initial":
            plans = [plan for key, plan in self.plans.items() if key[0] == message.run.run_id]
            if not (plans and all(map(self.policy.shares_first_weights, plans))):
                raise Withheld("this site may not send the weights of version 0")
        elif isinstance(message, ClientUpdate):
            cost, leaving = self._check_update(message)
            if leaving is not message:
                lost = lost_version_in(envelope.headers)
                envelope = Envelope.of(leaving, {LOST_VERSION: lost} if lost else None)
            approval = self.choice.approval if self.choice else None
            if self.policy.privacy or CHARGE in cost or (approval and approval.trainings):
                envelope = replace(envelope, headers={**envelope.headers, RATIONED: 1})
            if self.policy.evaluation is not None and self.objection_to_use("evaluations"):
                envelope = replace(envelope, headers={**envelope.headers, NO_EVALUATIONS: 1})
        elif isinstance(message, Evaluation) and site_of(message.worker) is not None:
            envelope = Envelope.of(self._check_evaluation(message))
        elif not isinstance(message, ClientFailed):
            raise Withheld(f"sites may not send messages of type {envelope.type}")
        elif self.policy.has_privacy_budget:
            raise Withheld(
                f"the policy has {'[privacy]' if self.policy.privacy else '[dp_sgd]'}, and a "
                "report of a failed training could reveal something about the data"
            )
        if self.choice is not None and self.choice.source.file_sha256:
            withhold_if(self.policy.objection_to_task(self.choice.source.file_sha256))
        withhold_if(self.objection_to_use(USES[message.type]))
        return cost, envelope

    def _check_update(self, update: ClientUpdate) -> tuple[dict[str, object], ClientUpdate]:
        plan = self.plans.get((update.run.run_id, update.base_version, update.turn - 1))
        if plan is None:
            raise Withheld("the update is based on a model that this site did not receive")
        cost: dict[str, object] = {"rho": self.policy.cost_of(plan)}
        withhold_if(
            self.policy.objection_to_tensors(update.tensors)
            or self.objection_to(plan)
            or self._objection_to_norm(update, plan)
        )
        if plan.dp_sgd is not None:
            withhold_if("" if update.privacy_unit == "group" else self.policy.objection_to_rows())
            cost[CHARGE] = self.budgets.patients.charge_for(update, plan)
            update = update.model_copy(update={"metrics": {}, "train_s": 0.0, "slot_s": 0.0})
        metrics = {k: v for k, v in update.metrics.items() if self.policy.metric_leaves(k)}
        metrics = self._bound_metrics(metrics)
        if metrics != update.metrics:
            update = update.model_copy(update={"metrics": metrics})
        # Optional facts could describe the data, so the policy treats them as metrics.
        facts = update.optional_facts().keys() - ({"privacy_unit"} if plan.dp_sgd else set())
        if hidden := [name for name in facts if not self.policy.metric_leaves(name)]:
            update = update.model_copy(update=dict.fromkeys(hidden))
        if plan.secure is not None:
            try:
                update = self._masker(update, plan.secure)
            except UserError as error:
                raise Withheld(str(error)) from None
        return cost, update

    def _check_evaluation(self, evaluation: Evaluation) -> Evaluation:
        withhold_if(self.policy.objection_to_evaluation(evaluation.examples))
        allowed = self.policy.evaluation
        metrics = {k: v for k, v in evaluation.metrics.items() if allowed and allowed.allows(k)}
        if not metrics:
            names = ", ".join(evaluation.metrics)
            raise Withheld(f"may_leave of [evaluation] names none of the task's metrics: {names}")
        if not (metrics := self._bound_metrics(metrics)):
            raise Withheld("[numbers] lets none of the task's metrics leave")
        bins = self._check_bins(evaluation.auc_bins) if evaluation.auc_bins else None
        compared = evaluation.compared_metrics
        if compared is not None:
            compared = self._bound_metrics({k: v for k, v in compared.items() if k in metrics})
        leaving = {"metrics": metrics, "compared_metrics": compared, AUC_BINS: bins}
        return evaluation.model_copy(update=leaving)

    def _check_bins(self, bins: AucBins) -> AucBins | None:
        if why := self.policy.objection_to_bins(bins):
            warn_of_no_bins(why)
            return None
        return bins.rounded(self.policy.numbers.rounded)

    def _objection_to_norm(self, update: ClientUpdate, plan: Plan) -> str:
        """Returns an objection if the L2 norm of the update is above the policy's ``clip_norm``.

        If clipping is the plan's only step, the norm shows whether an update was clipped.
        """
        norm = self.policy.steps.clip_norm
        if norm is None or not all(isinstance(step, Clip) for step in plan.update or ()):
            return ""
        squares = sum(
            float(np.sum(np.square(a, dtype=np.float64)))
            for name, a in update.tensors.items()
            if name.startswith("trainable/")
        )
        length = math.sqrt(squares)
        if length <= norm * _SLACK:
            return ""
        return f"the L2 norm of the update is {length:.4g}, so it was not clipped to {norm:g}"

    def _bound_metrics(self, metrics: dict[str, float]) -> dict[str, float]:
        bounded = self.policy.numbers.bounded(metrics)
        if left_out := [name for name in metrics if name not in bounded]:
            _log.warning(
                "these metrics are not sent, because of largest or per_message in the policy's "
                f"[numbers]: {', '.join(left_out)}",
                extra={"kind": "bounded", "every_s": HOUR_S},
            )
        return bounded

    @property
    def _masker(self) -> Masker:
        return Masker(self.policy.helper.key if self.policy.helper else "", self.signing_key)

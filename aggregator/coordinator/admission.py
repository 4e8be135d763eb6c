"""Decides whether the aggregator accepts a message. ``rejection_reasons`` explains each rejection.

``UpdateAdmission`` checks updates, because these checks depend on the state of the run. Each other
kind of message has a list of checks. A check has a reason, and a function that returns True if the
message must be rejected. The first such check gives the reason for the rejection.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

import numpy as np

from fluffle.aggregator.coordinator.buffer import Buffer
from fluffle.aggregator.coordinator.data_changes import DataChanges
from fluffle.aggregator.coordinator.drift import Drift
from fluffle.aggregator.coordinator.effects import ResumeState, UpdateRecord
from fluffle.aggregator.coordinator.lora_ranks import pad_to_full_rank
from fluffle.aggregator.coordinator.norms import all_finite, norms_of
from fluffle.aggregator.coordinator.outliers import OutlierDetector
from fluffle.aggregator.coordinator.rejection_groups import UNUSED
from fluffle.aggregator.coordinator.site_columns import SiteColumns
from fluffle.aggregator.coordinator.turns import Turns
from fluffle.aggregator.strategies.extras import is_built_in, with_extras
from fluffle.base.checkpoint_fields import saved_fields
from fluffle.base.command_lines import option
from fluffle.schemas import (
    ClientFailed,
    ClientUpdate,
    Evaluation,
    Experiment,
    RunStamp,
    Tensors,
    UserError,
    transforms,
)
from fluffle.schemas.messages import INITIALISE, assignment_id, site_update_id
from fluffle.schemas.metrics.site_metrics import is_mean
from fluffle.schemas.submodel import extract_submodel, is_valid_submodel
from fluffle.schemas.tables.update_steps import UpdateStep
from fluffle.schemas.tensors import Spec, is_float, spec, spec_mismatch
from fluffle.schemas.weights.extras import extras_in
from fluffle.schemas.wire.field_types import is_site
from fluffle.schemas.wire.rejection_reasons import REASONS

#: The name of a tensor: its group, then up to eight parts, because a strategy may add parts.
_MODEL_NAME = re.compile(r"(trainable|non_trainable)(/[A-Za-z0-9_.-]{1,100}){1,8}")
#: Begins the name of an array with infinities, which travels as the bits of its numbers.
_OF_BITS = ("non_trainable/--float", "non_trainable/--bfloat")
#: A site is shut out after this many rejections in a row.
_STALEMATE = 3


@dataclass(frozen=True, slots=True)
class AdmissionRules:
    """Facts about a run, for checking its messages. They never change."""

    run: RunStamp
    #: "delta" or "weights".
    sends: str
    #: The number of pooled clients, and the names of the sites.
    clients: int
    residents: Collection[str]
    max_staleness: int | None
    #: The steps that clients apply to an update before they send it.
    steps: Sequence[UpdateStep]
    #: The folder of the experiment's files.
    code: Path | None = None


INITIAL_CHECKS: Sequence[tuple[str, Callable[[ClientUpdate, AdmissionRules], bool]]] = (
    ("unknown_run", lambda u, rules: u.run.run_id != rules.run.run_id),
    ("forged", lambda u, rules: not _answers_initialise(u, rules)),
    ("wrong_kind", lambda u, _: u.sends != "initial" or not u.tensors),
    ("no_model", lambda u, _: not is_model(u.tensors)),
    ("not_finite", lambda u, _: not all_finite(u.tensors)),
)

FAILURE_CHECKS: Sequence[tuple[str, Callable[[ClientFailed, AdmissionRules], bool]]] = (
    ("unknown_run", lambda f, rules: f.run.run_id != rules.run.run_id),
    ("not_allowed", lambda f, rules: _is_stranger(f, rules)),
    ("forged", lambda f, rules: not _has_valid_identity(f, rules)),
)

EVALUATION_CHECKS: Sequence[tuple[str, Callable[[Evaluation, RunStamp, int], bool]]] = (
    ("unknown_run", lambda e, run, _: e.run.run_id != run.run_id),
    ("forged", lambda e, _, __: is_mean(e.worker)),
    ("unknown_version", lambda e, _, version: e.version > version),
)


@dataclass(slots=True)
class AdmittedUpdate:
    """An update that passed the checks. The client's steps, such as compression, are already
    reversed.
    """

    update: ClientUpdate
    record: UpdateRecord


class UpdateAdmission:
    """Decides whether an update may count. Checks whether the update follows the run's rules, and
    compares it with recent updates.
    """

    SAVED = saved_fields("residents", recent="outliers")

    def __init__(
        self,
        experiment: Experiment,
        run: RunStamp,
        sends: str,
        checkpoint: ResumeState,
        code: Path | None = None,
        any_extras: bool = False,
        takes_submodels: bool = False,
    ) -> None:
        """any_extras: whether updates may have extras that the strategy has not declared.
        takes_submodels: whether the strategy may give turns submodels.
        """
        self.rules = AdmissionRules(
            run,
            sends,
            experiment.task.clients,
            experiment.residents,
            experiment.max_staleness,
            experiment.update_steps,
            code,
        )
        #: For each site, the newest base version of its counted updates.
        self.residents = dict(checkpoint.residents)
        self.outliers = OutlierDetector(
            experiment.admission, sends, checkpoint.recent, checkpoint.firsts
        )
        known = [*chain(checkpoint.firsts, *checkpoint.recent, checkpoint.buffered)]
        known = [record for record in known if is_site(record.client)]
        self.changes = DataChanges(checkpoint, known)
        self.columns = SiteColumns(
            experiment.residents, chain(*checkpoint.recent, checkpoint.buffered)
        )
        self._drift = Drift(experiment, self.outliers, self.changes, known)
        # The order of arrival must not decide in a deterministic cohort, nor under [privacy].
        self._compares_in_buffer = not (experiment.aggregation.deterministic or experiment.privacy)
        for record in checkpoint.buffered if self._compares_in_buffer else ():
            self.outliers.note(record)
        #: For each site: how many of its updates in a row were too long.
        self._too_long: Counter[str] = Counter()
        self._measures = experiment.admission.norm_factor > 0
        # [privacy] clips long updates. A rejection would depend on the data, which epsilon forbids.
        self._rejects_long = self._measures and experiment.privacy is None
        self._is_endless = experiment.experiment.is_endless
        self._any_extras = any_extras
        self._copies_integers = is_built_in(experiment)
        self._widens = experiment.participation.lora_ranks is not None
        self._takes_submodels = takes_submodels or self._widens

    def judge(
        self, update: ClientUpdate, version: int, running: bool, buffer: Buffer, turns: Turns
    ) -> AdmittedUpdate | str:
        """Returns the update if the next version may use it. Otherwise, returns the reason."""
        rules = self.rules
        model = buffer.model
        expected = self._expected_of(update, buffer)
        if reason := self._breaks_rules(update, version, expected):
            return reason
        if update.packed_submodel is not None and not self._has_valid_submodel(update, model):
            return "wrong_shape"
        if self._widens:
            update = pad_to_full_rank(update, model)
        base = model if (submodel := update.submodel) is None else extract_submodel(model, submodel)
        # The tensors' lengths are needed later anyway, and they usually prove that all values are
        # finite.
        measures_now = self._measures and not rules.steps
        norms = norms_of(update.tensors, base, rules.sends) if measures_now else {}
        if not (
            (measures_now and self.outliers.proves_finite(norms, model))
            or all_finite(update.tensors)
        ):
            return "not_finite"
        if reason := self._comes_at_wrong_time(update, version, running, turns):
            return reason
        update, reason = restore_update(update, rules.steps, expected, rules.code)
        if reason is not None:
            return reason
        if self._copies_integers and changed_integers(update.tensors, base):
            return "changed_integers"
        if self._measures:
            norms = norms or norms_of(update.tensors, model, rules.sends)
        record = UpdateRecord.of(update, version - update.base_version, norms)
        if self._compares_in_buffer:
            self.outliers.note(record)
        if self._rejects_long and self.outliers.too_long(record, model):
            if not is_site(update.client):
                return "too_long"
            if not self._drift.explains(record, buffer, self._too_long):
                self._too_long[update.client] += 1
                return "too_long"
        if is_site(update.client):
            self._drift.count(record)
            self.columns.count(record)
            self.residents[update.client] = update.base_version
            del self._too_long[update.client]
        return AdmittedUpdate(update, record)

    def exposed_by(self, update: ClientUpdate, buffer: Buffer) -> str | None:
        """The first client of a run was admitted with nothing to compare. Returns it if this update
        of the second client shows that it has sent an outlier.
        """
        clients = buffer.held.clients
        if not self._rejects_long or len(clients) != 1 or update.client in clients:
            return None
        for record in buffer.records:
            if self.outliers.too_long(record, buffer.model):
                return record.client
        return None

    def stalemate(self) -> str | None:
        """If most sites are rejected again and again, returns the cause and the remedy."""
        shut_out = sorted(site for site, times in self._too_long.items() if times >= _STALEMATE)
        if 2 * len(shut_out) <= len(self.rules.residents) + self.rules.clients:
            return None
        return (
            f"the updates of most sites ({', '.join(shut_out[:10])}) are rejected as "
            "too_long, so an earlier update has probably damaged the model. Return to an earlier "
            "version with fluffle rollback. If the updates are right, raise admission.norm_factor"
        )

    def misfit(self, update: ClientUpdate, buffer: Buffer) -> str:
        """Returns what is wrong with an update that was rejected as ``wrong_shape``."""
        rules = self.rules
        expected = self._expected_of(update, buffer)
        wanted = transforms.sent_spec(rules.steps, expected, rules.code, update.tensors)
        extras = extras_in(update.tensors)
        if unused := [name for name in extras if name not in wanted]:
            return (
                f"the client sends {unused[0]}, but the strategy does not use it: send nothing, "
                "or write a strategy that reads it (docs/own-method.md)"
            )
        return spec_mismatch(spec(update.tensors), wanted) or REASONS["wrong_shape"]

    def _expected_of(self, update: ClientUpdate, buffer: Buffer) -> Spec:
        expected = buffer.expected
        if self._has_valid_submodel(update, buffer.model):
            extras = {name: one for name, one in expected.items() if name not in buffer.model}
            expected = spec(extract_submodel(buffer.model, update.submodel or {})) | extras
        if not self._any_extras:
            return expected
        return with_extras(expected, update, self.rules.steps, self.rules.code)

    def _has_valid_submodel(self, update: ClientUpdate, model: Tensors) -> bool:
        text = update.packed_submodel
        return text is not None and self._takes_submodels and is_valid_submodel(text, model)

    def _breaks_rules(self, update: ClientUpdate, version: int, expected: Spec) -> str | None:
        """Returns the reason for a rejection, if it is known without reading the values."""
        rules = self.rules
        staleness = version - update.base_version
        if update.run.run_id != rules.run.run_id:
            return "unknown_run"
        if _is_stranger(update, rules):
            return "not_allowed"
        if not _has_valid_identity(update, rules):
            return "forged"
        if update.sends != rules.sends:
            return "wrong_kind"
        if self.columns.misfit(update):
            return "other_columns"
        if update.examples < 1:
            return "no_examples"
        has_new_rows = self._is_endless and self.changes.has_announced(update)
        if update.examples > self.outliers.most_examples(has_new_rows):
            return "too_many_examples"
        if staleness < 0:
            return "unknown_version"
        if rules.max_staleness is not None and staleness > rules.max_staleness:
            return "too_stale"
        wanted = transforms.sent_spec(rules.steps, expected, rules.code, update.tensors)
        if spec(update.tensors) != wanted:
            return "wrong_shape"
        return None

    def _comes_at_wrong_time(
        self, update: ClientUpdate, version: int, running: bool, turns: Turns
    ) -> str | None:
        """Returns the reason for a rejection, if a valid update cannot count now."""
        if not running:
            return UNUSED
        if turns.trainings_left(update.client) <= 0 or not turns.in_time(update, version):
            return "late"
        if turns.is_superseded(update):
            return "superseded"
        if update.base_version <= self.residents.get(update.client, -1):
            return "repeated"
        if turns.has_its_sum(update):
            return "in_buffer"
        if turns.too_soon(update, version):
            return "too_soon"
        return None


def first_reason(checks: Iterable[tuple[str, Callable[..., bool]]], *of: object) -> str | None:
    """Returns the reason for rejecting a message: the name of the first check that is true for
    these arguments. None if no check is true.
    """
    for name, is_true in checks:
        if is_true(*of):
            return name
    return None


def has_expected_id(update_id: str, run_id: str, client: str, turn: int, base_version: int) -> bool:
    """Returns whether the update has the id that its sender must use. For a pooled client, the id
    is made from the client and the turn. For a site, the id is made from the site, the version and
    the attempt.
    """
    if not is_site(client):
        return update_id == assignment_id(run_id, turn, client)
    return turn > 0 and update_id == site_update_id(run_id, client, base_version, turn - 1)


def restore_update(
    update: ClientUpdate, steps: Sequence[UpdateStep], expected: Spec, code: Path | None = None
) -> tuple[ClientUpdate, str | None]:
    """Reverse the steps that the client applied before it sent the update. Returns the restored
    update and None, or the unchanged update and the reason for rejecting it.

    expected: the names, dtypes and shapes that the strategy needs.
    """
    if not steps:
        return update, None
    try:
        tensors = transforms.restore(steps, update.tensors, expected, code)
    except ValueError:
        return update, "wrong_shape"
    if not all_finite(tensors):
        return update, "not_finite"
    return update.model_copy(update={"tensors": tensors}), None


def changed_integers(tensors: Tensors, model: Tensors) -> str:
    """Returns the name of an array that a built-in strategy would take from this client alone, or
    "". A single value is a layer's counter, for which any client's will do.
    """
    for name, array in model.items():
        if name.startswith("trainable/") or array.size == 1 or name.startswith(_OF_BITS):
            continue
        if name in tensors and not (is_float(array) or np.array_equal(tensors[name], array)):
            return name
    return ""


def is_model(tensors: Tensors) -> bool:
    """Returns whether these tensors can be the weights of a model. The names must be valid, and at
    least one tensor must be trainable.
    """
    return all(_MODEL_NAME.fullmatch(key) for key in tensors) and any(
        key.startswith("trainable/") and array.size > 0 and is_float(array)
        for key, array in tensors.items()
    )


def check_initial(tensors: Tensors) -> None:
    """Check that these tensors can be the weights of version 0."""
    if not (is_model(tensors) and all_finite(tensors)):
        raise UserError(
            f"{option('initial')}: these are not the weights of a model. A model has arrays named "
            "trainable/… (at least one) and non_trainable/…, and all numbers in them are finite."
        )


def _is_stranger(message: ClientUpdate | ClientFailed, rules: AdmissionRules) -> bool:
    """Returns whether the message is from a site that the run does not list."""
    return is_site(message.client) and message.client not in rules.residents


def _has_valid_identity(message: ClientUpdate | ClientFailed, rules: AdmissionRules) -> bool:
    """Returns whether the client exists and the update's id belongs to this client."""
    name = message.client
    if not is_site(name) and not (str(int(name)) == name and int(name) < rules.clients):
        return False
    return has_expected_id(
        message.update_id, rules.run.run_id, name, message.turn, message.base_version
    )


def _answers_initialise(update: ClientUpdate, rules: AdmissionRules) -> bool:
    asked = (assignment_id(rules.run.run_id, INITIALISE, "0"), INITIALISE, "0")
    return (update.update_id, update.turn, update.client) == asked

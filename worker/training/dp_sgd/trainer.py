"""The training loop of DP-SGD. With C = clip_norm, each step gives the optimizer::

    C (sum of g / max(C, |g|) over a Poisson sample + N(0, noise_multiplier^2)) / (rate * count)

g is the sum of the gradients of a patient's rows, divided by their number or by rows_per_patient.
count is the noisy number of patients. Each row goes through the model as a batch of its own, so no
patient affects the gradient of another.
The sum is kept in units of C, so that no choice of C can round the noise away.
"""

import logging
import math
from abc import abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import replace
from functools import cached_property

import numpy as np

from fluffle.base.logs import WarnOnce
from fluffle.plugins.registry import error_line
from fluffle.schemas import Plan, UserError
from fluffle.schemas.consistency.dp_sgd import check_dp_sgd_plan
from fluffle.schemas.privacy_accounting import dp_sgd_noise
from fluffle.schemas.tensors import Array
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.groups import MERGED, merged_group_warnings
from fluffle.worker.data.nested_arrays import labels_of
from fluffle.worker.data.reading_context import is_at_site, sends_nothing
from fluffle.worker.tasks.per_client_metrics import Indices
from fluffle.worker.tasks.task import examples_of, patients_of
from fluffle.worker.training.algorithms.base import Turn
from fluffle.worker.training.dp_sgd.checks import (
    check_equal_weights,
    check_one_client_each,
    check_separable,
    check_single_rows_count,
)
from fluffle.worker.training.dp_sgd.learning_rate import suitable_rate
from fluffle.worker.training.dp_sgd.left_out import LeftOut
from fluffle.worker.training.dp_sgd.noise import noise_of_steps
from fluffle.worker.training.dp_sgd.patients import Patients, privacy_unit
from fluffle.worker.training.interface import Job, PrivacyUnit, TrainingResult
from fluffle.worker.training.interrupt import TrainingStopped
from fluffle.worker.training.model_trainer import ModelTrainer, batches_of
from fluffle.worker.training.progress import Steps, beat, count_steps
from fluffle.worker.type_aliases import Tensor

_log = logging.getLogger(__name__)

#: The number of the blank row, which has zeros in place of all values, and belongs to no patient.
BLANK = -1
#: Further rows without a patient have the numbers below it. See ``made_up``.
MADE_UP = BLANK - np.arange(8, dtype=np.int32)
#: It is added to each norm, because the squares of a tiny gradient are rounded to zero.
NORM_MARGIN = 1e-6
#: The default of ``training.micro_batch_size``. Each call of vmap costs some milliseconds.
_ROWS = 128
#: The default for rows whose activations are known to be small, and the most values of all these.
_SMALL_ROWS = 512
_ACTIVATIONS = 2**22
#: The gradients of a micro batch have at most so many values, unless one row has more.
_VALUES_ON_CPU = 2**22
_VALUES_ON_GPU = 2**27
_TRIED_ROWS = 6
_TRIED_LABELS = 10
#: A correct loss, such as a hinge, can be flat for most patients.
_TRIED_IF_FLAT = 100
_IF_FLAT = "Check that the loss of a batch of one example changes with the model's output."
#: Large weights can saturate an activation, and small ones may not reach the margin of a hinge.
_RANDOM_SCALES = (0.1, 1.0, 0.01, 1000.0) * 2
_EXACT_ENCODING = (
    "The epsilon of [dp_sgd] does not cover the columns' encoding, which comes from the exact "
    "data. State its values in the reader's arguments, or in task.columns."
)
_UNITS = {
    "group": "each group of the data, such as a patient, with all its rows",
    "row": "each row, as the data have no groups. A person with several rows is less protected",
}


def made_up(rows: Indices, shape: Sequence[int]) -> Array:
    """Returns a part of these rows without a patient. shape: that of one row's part.

    Each repeats the three bits of its distance from ``BLANK``, as most models take 0 and 1.
    """
    bits = (BLANK - rows[:, None]) >> np.arange(math.prod(shape)) % 3 & 1
    return bits.reshape(len(rows), *shape)


class DpSgdTrainer(ModelTrainer):
    """Precedes an engine's trainer among the base classes of its trainer for DP-SGD."""

    adopts_plans = False
    _is_on_gpu: bool

    def __init__(self, plan: Plan, *of_engine: object) -> None:
        """Raises: UserError for models and plans that cannot be trained."""
        check_dp_sgd_plan(plan)
        assert plan.dp_sgd is not None
        self._table = plan.dp_sgd
        self._warn = WarnOnce(_log)
        #: For each client, the number of left-out patients that the log has named last.
        self._logged: dict[str, int] = {}
        #: Whether the blank row has a finite gradient. None until the trial has passed.
        self._blank_works: bool | None = None
        #: Whether no tried example changes the gradient at the first weights.
        self._begins_flat = False
        super().__init__(plan, *of_engine)

    @abstractmethod
    def prepare_steps(self) -> None:
        """Get ready for ``_gradients``, and call ``_try_gradients`` with the initial weights.

        Raises: UserError if the task does not suit DP-SGD.
        """

    @abstractmethod
    def _gradients(self, rows: Indices, owners: Indices) -> list[Tensor]:
        """Returns for each weight a float32 matrix, with the sum of each owner's rows' gradients,
        or what the engine has in its place.

        rows: those of patients, or a single made-up one. owners: for each row, ascending from 0.
        """

    @abstractmethod
    def _add_clipped(
        self, sums: list[Tensor], gradients: list[Tensor], least: Array
    ) -> tuple[list[Tensor], Tensor]:
        """Returns the sums plus g / max(least, |g| + NORM_MARGIN) for finite |g|, and all |g|."""

    @abstractmethod
    def _concatenated(self, vectors: list[Tensor]) -> Array:
        """Returns these vectors as one array of NumPy."""

    @abstractmethod
    def _on_device(self, vector: Array) -> list[Tensor]:
        """Returns the vector in one piece for each weight."""

    @abstractmethod
    def _use_rate(self, rate: float, version: int) -> None:
        """Give the optimizer this rate, for a training of this version."""

    @abstractmethod
    def _descend(self, sums: list[Tensor], factor: float) -> None:
        """Apply one step of the optimizer, with the gradients ``factor * sums``."""

    @abstractmethod
    def _other_weights(self, values: list[Tensor]) -> AbstractContextManager[object]:
        """Returns a context in which the trained weights have these flat values."""

    @abstractmethod
    def _trial_loss(self, rows: Indices) -> float:
        """Returns the loss of these rows as one batch, without dropout. They may be made up."""

    @abstractmethod
    def _check_outputs(self) -> None:
        """Raises: UserError if the outputs can give the loss no gradient, whatever the data are."""

    @abstractmethod
    def _converts_targets(self) -> bool:
        """Returns whether the loss is known to get the same from int64 as from float32."""

    def guarded(self) -> AbstractContextManager[object]:
        """Returns a context in which a patient's values can raise an error, but do no more harm."""
        return nullcontext()

    def check_data_source(self) -> None:
        """Check that patients can be drawn from the task's data, and log what a patient is."""
        _log.info("DP-SGD protects %s.", _UNITS[self._unit])
        if self._unit == "row" and self._table.rows_per_patient not in (None, 1):
            raise UserError(
                "dp_sgd.rows_per_patient needs data with groups, which say who is a patient. "
                "Give the groups, or remove the key."
            )
        rows = np.unique(self._numbers, return_counts=True)[1]
        if self._table.rows_per_patient is None and len({*rows}) > 1:
            _log.info(
                "Each patient has the same weight, although their numbers of rows differ. To give "
                "each row the same weight, as without [dp_sgd], set dp_sgd.rows_per_patient."
            )
        about = description_of(examples_of(self.task, "dataset"))
        if about.groups is not None and MERGED not in about.line:  # StudyTable has said it
            for doubt in merged_group_warnings(about.groups):
                _log.warning("%s.", doubt)

    def check_loss(self) -> None:
        """Check the loss with made-up rows, so that a site's refusal tells nothing of its data."""
        with self.guarded():
            self._check_outputs()
            check_single_rows_count(self._trial_loss, MADE_UP)
        examples = examples_of(self.task, "dataset")
        is_whole = getattr(examples.y, "dtype", None) == np.int64
        if is_whole and description_of(examples).classes == () and not self._converts_targets():
            _log.warning(
                "The target is read as int64, but one patient with a fraction would make it "
                'float32, which [dp_sgd] does not cover. Add classes=[…] or target_kind="numbers".'
            )

    def check_values(self) -> None:
        """Check what depends on the patients' values."""
        check_one_client_each(self.task, self._numbers)
        check_separable(self._trial_loss, self._trial_rows)
        labels = labels_of(examples_of(self.task, "dataset").y)
        if labels is not None and self._labels_are_targets():  # a mean over tokens is fine
            _, firsts, sizes = np.unique(labels, return_index=True, return_counts=True)
            rarest = firsts[sizes.argsort(kind="stable")[:_TRIED_LABELS]].astype(np.int32)
            check_equal_weights(self._trial_loss, np.append(rarest, self._trial_rows))
        if self._table.delta * (patients := len(np.unique(self._numbers))) >= 1:
            _log.warning(
                f"dp_sgd.delta = {self._table.delta:g} is not below 1 / {patients:,} patients, so "
                "the guarantee allows that some are revealed. Choose a much smaller delta."
            )
        if self._learns_encoding:
            _log.warning(f"{_EXACT_ENCODING} Until then, it trains only under the virtual clock.")

    @cached_property
    def _learns_encoding(self) -> bool:
        """A site's reader refuses this itself."""
        table = description_of(examples_of(self.task, "dataset")).table
        return table is not None and table.learns

    def _try_gradients(self) -> None:
        """A step counts a failing patient as zero, so it cannot notice that all of them fail.

        The organiser sees whether a site trains. So a site refuses only if the blank row fails,
        and then a single working patient lets it train, as a model need not take zeros.
        Gradients of zero may be due to the first weights, and a run may begin with others.
        """
        blank = self._norm_of(BLANK)
        blank_works = not isinstance(blank, Exception)
        for row in self._trial_rows:
            if not isinstance(found := self._norm_of(row), Exception):
                break
        if isinstance(found, Exception):
            problem = (
                "[dp_sgd] would train on noise alone, because each tried example fails: "
                f"{error_line(found, self.task).rstrip('.')}. Check the data, and that the model "
                "takes a batch of one example."
            )
            if sends_nothing() or not (blank_works and is_at_site()):
                raise UserError(problem) from found
            _log.warning(f"{problem} The site still trains, because a refusal would show its data.")
        elif found == (blank if blank_works else 0) and self._has_one_gradient([BLANK]):
            self._begins_flat = True
            _log.warning(
                "[dp_sgd] may spend its epsilon on noise alone: with the model's first weights, "
                f"the gradient of each tried example is {'the same' if found else 'exactly zero'}. "
                + _IF_FLAT
            )
        self._blank_works = blank_works

    def _has_one_gradient(self, made_up_rows: list[int]) -> bool:
        """Returns whether these rows and the tried patients all have the same gradient, unless they
        fail. It is then zero, or that of a penalty on the weights.
        """
        first = None
        for row in [*made_up_rows, *self._shuffled_firsts[:_TRIED_IF_FLAT]]:
            if isinstance(found := self._clipped_gradient(row), Exception):
                continue
            norm, parts = found
            own = np.append(self._concatenated(parts), np.float32(norm))
            first = own if first is None else first
            if not np.array_equal(own, first):
                return False
        return True

    def check_random_weights(self) -> None:
        """Raises: UserError if the examples have no effect with random weights either, as with a
        rounded output. This must hold for made-up rows too, so that the patients are not the cause.
        """
        if not self._begins_flat:
            return
        rng = np.random.default_rng(0)
        takes_made_up = False
        for scale in _RANDOM_SCALES:
            vector = scale * rng.standard_normal(sum(self._sizes), np.float32)
            with self._other_weights(self._on_device(vector)):
                rows = [row for row in MADE_UP.tolist() if isinstance(self._norm_of(row), float)]
                takes_made_up |= len(rows) > 1
                if not self._has_one_gradient(rows):
                    return
        if takes_made_up:
            raise UserError(
                "[dp_sgd] would train on noise alone: even with random weights, all tried examples "
                f"have the same gradient, or fail. {_IF_FLAT}"
            )

    def _norm_of(self, row: int) -> float | Exception:
        """Returns the norm of this row's gradient, or why a step would leave its patient out."""
        found = self._clipped_gradient(row)
        return found if isinstance(found, Exception) else found[0]

    def _clipped_gradient(self, row: int) -> tuple[float, list[Tensor]] | Exception:
        """Returns the norm of this row's gradient, and the gradient with a norm of at most 1."""
        try:
            gradients = self._gradients(np.array([row], np.int32), np.zeros(1, np.int32))
        except Exception as error:
            return error
        sums = self._on_device(np.zeros(sum(self._sizes), np.float32))
        sums, norms = self._add_clipped(sums, gradients, np.ones(1, np.float32))
        if not math.isfinite(norm := float(self._concatenated([norms])[0])):
            return FloatingPointError("the gradient is not finite")
        return norm, sums

    def _labels_are_targets(self) -> bool:
        """Returns whether the loss is about an example's one label."""
        return True

    @cached_property
    def _unit(self) -> PrivacyUnit:
        return privacy_unit(self.task)

    @cached_property
    def _numbers(self) -> Indices:
        return patients_of(self.task)

    @property
    def _trial_rows(self) -> Indices:
        """One row each of some patients from all over the data."""
        return self._shuffled_firsts[:_TRIED_ROWS]

    @property
    def _shuffled_firsts(self) -> Indices:
        firsts = np.unique(self._numbers, return_index=True)[1]
        return np.random.default_rng(0).permutation(firsts).astype(np.int32)

    @cached_property
    def _sizes(self) -> list[int]:
        return [math.prod(weight.shape) for weight in self._parameters]

    @cached_property
    def _rows_at_once(self) -> int:
        return self._fitting_rows(sum(self._sizes))

    def _fitting_rows(self, values: int, activations: int = _ACTIVATIONS) -> int:
        """Returns the size of a micro batch, given the values of a row's gradients and outputs."""
        default = max(_ROWS, min(_SMALL_ROWS, _ACTIVATIONS // activations))
        fitting = (_VALUES_ON_GPU if self._is_on_gpu else _VALUES_ON_CPU) // values
        return max(1, min(fitting, self.plan.training.micro_batch_size or default))

    def _run_steps(self, job: Job, stop: Callable[[], bool] | None) -> int:
        """Train the model as it is now. Returns the noisy number of patients."""
        if job.steps or job.epochs not in (None, self.plan.training.epochs):
            self._warn("The steps or epochs that the strategy sets have no effect with [dp_sgd].")
        if job.own_seed is not None and self._learns_encoding:
            raise UserError(_EXACT_ENCODING)
        noise = job.noise or dp_sgd_noise(self._table, self.plan.training)
        patients = Patients.of(self._indices_of(job.client), self._numbers)
        count = job.noisy_count or self._noisy_count(job, len(patients), noise.count_noise)
        if self.plan.training.learning_rate == "auto":
            self._use_rate(suitable_rate(self.plan, noise, count), job.version)
        streams = job.streams(self.plan.seed)
        of_samples, of_noise = streams.generator("patients"), streams.generator("gradient_noise")
        left_out = LeftOut(self._concatenated)
        vectors = noise_of_steps(
            of_noise, noise.noise_multiplier, sum(self._sizes), noise.steps, ahead=self._is_on_gpu
        )
        with count_steps(Steps()) as steps, closing(vectors):
            for vector in steps.of(vectors):
                if stop is not None and stop():
                    raise TrainingStopped
                sums = self._on_device(vector)
                for batch in patients.sample(noise.sampling_rate, of_samples, self._rows_at_once):
                    sums = self._add_patients(sums, batch, left_out)
                    beat()  # a step may be long, and only this machine sees the number of beats
                self._descend(sums, self._table.clip_norm / (noise.sampling_rate * count))
        if self._blank_works:  # an error that began later, such as a full GPU, is no patient's
            self._gradients(np.array([BLANK], np.int32), np.zeros(1, np.int32))
        if (zeros := left_out.count()) > 2 * self._logged.get(job.client, 0):
            self._logged[job.client] = zeros
            _log.warning(
                f"In a training of client {job.client}, DP-SGD drew {zeros:,} of its "
                f"{len(patients):,} patients but counted them as zero, because {left_out.cause}. "
                "Check the data, and that the model takes each example alone.",
                extra={"kind": "left-out patients"},
            )
        return count

    def _noisy_count(self, job: Job, patients: int, deviation: float) -> int:
        """A count below the noise says little, and would make the steps huge."""
        rng = replace(job, turn=0, version=0).streams(self.plan.seed).generator("count")
        return max(round(rng.normal(patients, deviation)), math.ceil(deviation), 1)

    def _add_patients(self, sums: list[Tensor], batch: Patients, left_out: LeftOut) -> list[Tensor]:
        owners = np.repeat(np.arange(len(batch), dtype=np.int32), batch.counts)
        first, *others = batches_of(batch.rows, size=self._rows_at_once)
        try:
            gradients = self._gradients(first, owners[: len(first)])
            for rows in others:  # they belong to the only patient
                more = self._gradients(rows, owners[: len(rows)])
                gradients = [a + b for a, b in zip(gradients, more, strict=True)]
        except Exception as error:  # a failed training would show that this patient is there
            if len(batch) == 1:
                left_out.add_error(batch.rows[0], error)
        else:
            divisors = self._table.rows_per_patient or batch.counts
            least = np.full(len(batch), divisors * self._table.clip_norm, np.float32)
            sums, norms = self._add_clipped(sums, gradients, least)
            left_out.add_norms(batch.first_rows, norms)
            return sums
        for place in range(len(batch)) if len(batch) > 1 else ():
            sums = self._add_patients(sums, batch.at([place]), left_out)
        return sums

    def _ended(self, turn: Turn, trained: TrainingResult) -> TrainingResult:
        return replace(super()._ended(turn, trained), metrics={}, privacy_unit=self._unit)

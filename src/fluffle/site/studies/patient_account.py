"""What a site's updates have revealed about each of its patients, under DP-SGD.

The audit log's line ``sending`` of an update has its ``Charge`` in the field ``dp_sgd``. This line
and its copy in ``account.jsonl`` are on disk before the update leaves. A site cannot tell whether
two files have the same patients, so one account has all its runs, studies and federations. If
the noisy count is below the policy's minimum, no update leaves, and a line ``count`` charges it.

To check the account, compose ``steps`` Gaussian mechanisms with ``noise_multiplier`` on Poisson
samples of ``sampling_rate``, and ``counts`` Gaussian mechanisms with ``count_noise``, over all
lines of ``account.jsonl``. Fluffle uses the Rényi accountant of ``dp-accounting``. To recompute a
run's epsilon from ``summary["privacy"]``, compose ``trainings`` × ``steps`` steps and one count.
There, ``trainings`` is the largest number of a client's trainings.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any, TypedDict

from fluffle.schemas import ClientUpdate, Plan, UserError
from fluffle.schemas.privacy_accounting import DpSgdNoise, Gaussian, dp_sgd_noise, epsilon_of
from fluffle.site.studies.account_file import is_charged, is_update
from fluffle.site.studies.other_federations import OtherFederations

CHARGE = "dp_sgd"


class Charge(TypedDict):
    """All that an accountant must know of one update."""

    noise_multiplier: float
    sampling_rate: float
    steps: int
    count_noise: float
    #: 1 if the update has a new noisy number of patients, and 0 if it repeats that of its run.
    counts: int
    noisy_count: int
    #: That of the run, so that the site can state the same epsilon as the organiser.
    delta: float
    unit: str | None


@dataclass
class RunCharges:
    """The updates of one run."""

    trainings: int = 0
    noisy_count: int | None = None
    delta: float = 0.0
    releases: Counter[Gaussian] = field(default_factory=Counter)


class PatientAccount:
    """Adds up the charges of updates."""

    def __init__(self, others: OtherFederations | None = None) -> None:
        self._others = others
        self._releases: Counter[Gaussian] = Counter()
        self._rho = 0.0
        self.runs: defaultdict[str, RunCharges] = defaultdict(RunCharges)
        #: The numbers of updates that have protected only single rows, and nothing at all.
        self.by_row = 0
        self.unprotected = 0

    def add(self, entry: Mapping[str, Any], is_own: bool = True) -> None:
        """Count a line of an audit log. is_own: False for that of another federation."""
        if not is_charged(entry):
            return
        self._rho += entry.get("rho") or 0.0
        if (charge := entry.get(CHARGE)) is None:
            self.unprotected += 1
            return
        releases = DpSgdNoise(*map(charge.get, DpSgdNoise._fields)).releases(1, charge["counts"])
        self._releases += releases
        self.by_row += charge["unit"] != "group"
        if is_own:
            run = self.runs[entry["run_id"]]
            run.trainings += is_update(entry)
            run.noisy_count = charge["noisy_count"]
            run.delta = charge["delta"]
            run.releases += releases

    def releases(self) -> Counter[Gaussian]:
        """Returns all that has left. Raises: UserError if a part of the account is damaged."""
        self.catch_up()
        if self._others and self._others.account.damage:
            raise UserError(self._others.account.damage)
        return self._releases

    @property
    def rho(self) -> float:
        """What the updates of all federations have cost under the policy's ``[privacy]``."""
        self.catch_up()
        return self._rho

    def catch_up(self) -> None:
        """Count the updates that this federation's present log does not have."""
        for entry, is_own in self._others.new_entries() if self._others else ():
            self.add(entry, is_own)

    def save(self, sha256: str) -> None:
        """Copy the audit log's line with this hash into the account's file. Raises: UserError."""
        if self._others is None:
            return
        self._others.account.save()
        if sha256 not in self._others.account.lines:
            raise UserError(
                "the audit log was moved or changed while the site was running, so the update "
                "cannot be charged and is not sent. Start the site again."
            )

    def lock(self) -> AbstractContextManager[object]:
        """Inside this context, no other federation spends the budget."""
        return self._others.account.lock() if self._others else nullcontext()

    def of_run(self, plan: Plan) -> RunCharges:
        """Returns what has left in the plan's run."""
        return self.runs.get(plan.run.run_id if plan.run else "") or RunCharges()

    def charge_for(self, update: ClientUpdate, plan: Plan) -> Charge:
        """Returns the charge for an update of a plan with DP-SGD."""
        assert plan.dp_sgd is not None
        noise = dp_sgd_noise(plan.dp_sgd, plan.training)
        return Charge(
            noise_multiplier=noise.noise_multiplier,
            sampling_rate=noise.sampling_rate,
            steps=noise.steps,
            count_noise=noise.count_noise,
            counts=int(self.of_run(plan).noisy_count != update.examples),
            noisy_count=update.examples,
            delta=plan.dp_sgd.delta,
            unit=update.privacy_unit,
        )

    def epsilon_after(self, plan: Plan, trainings: int, delta: float) -> float:
        """Returns the epsilon after so many further trainings: in the plan's run as far as it has
        some left, and then in new runs like it.
        """
        table = plan.dp_sgd
        assert table is not None
        assert table.trainings is not None
        done = self.of_run(plan).trainings
        in_new_runs = max(0, trainings - (max(0, table.trainings - done) if done else 0))
        new_runs = -(-in_new_runs // table.trainings)
        further = dp_sgd_noise(table, plan.training).releases(trainings, new_runs)
        return epsilon_of(self.releases() + further, delta)

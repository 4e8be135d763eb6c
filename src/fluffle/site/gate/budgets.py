"""What a site has used of its budgets: bytes, updates, privacy, and approved amounts of use."""

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from fluffle.broker import Envelope
from fluffle.schemas import ClientFailed, ClientUpdate, Plan, UserError
from fluffle.schemas.study.proposals import BUDGET_SPENT, TRAININGS_DONE
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.studies.approved_usage import Usage
from fluffle.site.studies.other_federations import OtherFederations
from fluffle.site.studies.patient_account import PatientAccount

DAY_S = 24 * 3600.0
HOUR_S = 3600.0
#: Beyond so many messages, old ones are forgotten even if the policy has no limit that asks.
_MANY = 10_000
#: The messages that count towards ``updates_an_hour``. Failures count, because a model can be built
#: so that a failure reveals something about the data.
_ANSWERS = (ClientUpdate.type, ClientFailed.type)


class _Sent(NamedTuple):
    at: float
    size: int
    type: str


class Budgets:
    """Counts what a site sends. The policy may change at any time, so each question brings it."""

    def __init__(self, clock: Callable[[], float], others: OtherFederations | None = None) -> None:
        self._clock = clock
        #: Each message that was sent in the last day, in the order of time.
        self._sent: deque[_Sent] = deque()
        self.patients = PatientAccount(others)
        self.usage = Usage()

    def count(self, envelope: Envelope, **logged: object) -> None:
        """Count a message that leaves now. logged: further fields of its line in the audit log."""
        about = {"at": self._clock(), "bytes": envelope.size, "type": envelope.type}
        self.count_entry({"what": "sending", **about, **logged})

    def count_entry(self, entry: Mapping[str, Any]) -> None:
        """Count a line of the audit log. Any line can show that the clock was set back."""
        self._correct_times(entry["at"])
        if entry.get("what") == "sending":
            self._sent.append(_Sent(entry["at"], entry["bytes"], entry.get("type", "")))
            while len(self._sent) > _MANY and self._sent[0].at <= entry["at"] - DAY_S:
                self._sent.popleft()
            self.usage.add(entry)
        self.patients.add(entry)

    def objection_to_any_bytes(self, policy: SitePolicy) -> str:
        """Returns why not even one more byte may leave now, or ""."""
        limit = policy.traffic.bytes_a_day
        if limit is not None and self._bytes_today() >= limit:
            return f"the site has sent {limit} bytes within a day, the policy's limit"
        return ""

    def objection_to_size(self, policy: SitePolicy, size: int) -> str:
        """Returns why a message of so many bytes may not leave now, or ""."""
        limit = policy.traffic.bytes_a_day
        if limit is not None and self._bytes_today() + size > limit:
            return (
                f"with {size} more bytes, the site would send more than {limit} bytes a "
                "day, the policy's limit"
            )
        return ""

    def objection_to_rate(self, policy: SitePolicy) -> str:
        """Returns why no further update may leave in this hour, or ""."""
        limit = policy.traffic.updates_an_hour
        if limit is None:
            return ""
        if sum(sent.type in _ANSWERS for sent in self._sent_within(HOUR_S)) >= limit:
            return f"the site has sent {limit} updates within an hour, the policy's limit"
        return ""

    def objection_to_privacy_cost(self, policy: SitePolicy, plan: Plan) -> str:
        """Returns why the privacy budgets do not cover one more update of this plan, or ""."""
        epsilons = []
        if policy.privacy is not None:
            rho = self.patients.rho + policy.cost_of(plan)
            epsilons.append((policy.epsilon_of(rho), policy.privacy))
        if plan.dp_sgd is not None:
            if self.patients.of_run(plan).trainings >= (plan.dp_sgd.trainings or 0):
                return TRAININGS_DONE
            if budget := policy.dp_sgd:
                try:
                    epsilons.append((self.patients.epsilon_after(plan, 1, budget.delta), budget))
                except UserError as error:
                    return str(error)
        for epsilon, limit in epsilons:
            if not epsilon <= limit.epsilon:
                return (
                    f"{BUDGET_SPENT}: with one more update, epsilon would be {epsilon:.3g}, but "
                    f"the policy allows at most {limit.epsilon:g}"
                )
        return ""

    def _sent_within(self, seconds: float) -> list[_Sent]:
        """Returns all messages that were sent in the last ``seconds``, at most one day."""
        now = self._clock()
        self._correct_times(now)
        while self._sent and self._sent[0].at <= now - DAY_S:
            self._sent.popleft()
        return [sent for sent in self._sent if sent.at > now - seconds]

    def _bytes_today(self) -> int:
        return sum(sent.size for sent in self._sent_within(DAY_S))

    def _correct_times(self, now: float) -> None:
        """If the clock was fast and has been corrected, sent messages may have a time after
        ``now``. Change the time of these messages to ``now``.
        """
        later = 0
        while later < len(self._sent) and self._sent[-1 - later].at > now:
            later += 1
            self._sent[-later] = self._sent[-later]._replace(at=now)

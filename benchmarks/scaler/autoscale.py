"""Simulates how KEDA and the HorizontalPodAutoscaler react to the length of a queue, by the rules
in their documentation.

The rules come from these pages:

- https://keda.sh/docs/latest/reference/scaledobject-spec/: At every ``pollingInterval``, KEDA
  checks whether the trigger is active, with more messages than ``activationValue``. If the trigger
  is active, KEDA changes 0 replicas to 1. If the trigger was not active for ``cooldownPeriod``,
  KEDA changes any number of replicas to 0. Between 1 and ``maxReplicaCount``, the
  HorizontalPodAutoscaler (HPA) decides.
- https://keda.sh/docs/latest/scalers/rabbitmq-queue/: KEDA counts the messages in the queue, with
  or without unacked messages. ``value`` is the target number of messages for each replica.
- https://kubernetes.io/docs/tasks/run-application/horizontal-pod-autoscale/: Every 15 s, the HPA
  recommends ceil(depth / value) replicas, unless depth / (value x replicas) is within 10 % of 1.
  The highest recommendation of the stabilisation window applies. By default, the window for scaling
  down is 300 s, and the window for scaling up is 0 s. In 15 s, the number of pods can grow by 4, or
  to twice the number, whichever is more.
- https://www.rabbitmq.com/docs/management#statistics-interval: The numbers of the management API
  can be 5 s old.
"""

import math
from collections import deque
from dataclasses import dataclass
from typing import Any, Self

#: The controller's defaults of ``--horizontal-pod-autoscaler-sync-period`` and ``-tolerance``.
SYNC_S = 15.0
TOLERANCE = 0.1
#: The default policies for scaling up. In each period of ``UP_S`` seconds, these policies allow
#: ``UP_PODS`` more pods, or ``UP_FACTOR`` times as many pods.
UP_S, UP_PODS, UP_FACTOR = 15.0, 4, 2
STATISTICS_S = 5.0


@dataclass(frozen=True)
class Rules:
    """The values of a ScaledObject. Times are in seconds."""

    smallest: int
    largest: int
    polling_s: float
    cooldown_s: float
    #: The target number of messages for each replica.
    per_replica: float
    activation: float
    count_unacked: bool
    #: The length of the stabilisation window. When scaling down, the highest recommendation in this
    #: window counts.
    window_s: float

    @classmethod
    def of(cls, scaled_object: dict[str, Any]) -> Self:
        """Read the values from a manifest, with KEDA's defaults. Raises: ValueError for a kind
        of scaling that is not simulated here.
        """
        spec = scaled_object["spec"]
        (trigger,) = spec["triggers"]
        about = trigger["metadata"]
        if (trigger["type"], about["mode"]) != ("rabbitmq", "QueueLength"):
            raise ValueError(
                "this simulation supports only triggers of the type rabbitmq with the mode "
                "QueueLength"
            )
        config = spec.get("advanced", {}).get("horizontalPodAutoscalerConfig", {})
        down = dict(config.get("behavior", {}).get("scaleDown", {}))
        window = down.pop("stabilizationWindowSeconds", 300)
        if down or "scaleUp" in config.get("behavior", {}) or "idleReplicaCount" in spec:
            raise ValueError(
                "this simulation supports neither scaling policies nor idleReplicaCount"
            )
        return cls(
            smallest=spec.get("minReplicaCount", 0),
            largest=spec.get("maxReplicaCount", 100),
            polling_s=spec.get("pollingInterval", 30),
            cooldown_s=spec.get("cooldownPeriod", 300),
            per_replica=float(about["value"]),
            activation=float(about.get("activationValue", 0)),
            count_unacked=about.get("excludeUnacknowledged", "false") == "false",
            window_s=window,
        )


class Autoscaler:
    """Simulates KEDA (``poll``) and the HorizontalPodAutoscaler (``sync``) for one Deployment."""

    def __init__(self, rules: Rules) -> None:
        self._rules = rules
        self._active_at = -math.inf
        self._recommended: deque[tuple[float, int]] = deque()
        self._added: deque[tuple[float, int]] = deque()

    def poll(self, now: float, depth: float, replicas: int) -> int:
        """Returns the number of replicas after a check by KEDA. KEDA changes the number only from 0
        to 1, and from any number to 0.
        """
        rules = self._rules
        if depth > rules.activation:
            self._active_at = now
            return replicas or max(1, rules.smallest)
        cold = now - self._active_at > rules.cooldown_s
        return 0 if replicas and not rules.smallest and cold else max(replicas, rules.smallest)

    def sync(self, now: float, depth: float, replicas: int) -> int:
        """Returns the number of replicas after a check by the HorizontalPodAutoscaler. If there are
        no replicas, the autoscaler does nothing.
        """
        if not replicas:
            return 0
        rules = self._rules
        wanted = replicas
        if abs(depth / (rules.per_replica * replicas) - 1) > TOLERANCE:
            wanted = math.ceil(depth / rules.per_replica)
        self._recommended.append((now, wanted))
        while self._recommended[0][0] < now - rules.window_s:
            self._recommended.popleft()
        if wanted < replicas:
            wanted = min(replicas, max(number for _, number in self._recommended))
        while self._added and self._added[0][0] <= now - UP_S:
            self._added.popleft()
        before = replicas - sum(number for _, number in self._added)
        wanted = min(wanted, max(before + UP_PODS, before * UP_FACTOR))
        wanted = min(max(wanted, 1, rules.smallest), rules.largest)
        if wanted > replicas:
            self._added.append((now, wanted - replicas))
        return wanted

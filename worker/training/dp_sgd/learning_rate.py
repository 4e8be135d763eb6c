"""The rate of ``training.learning_rate = "auto"``.

The best rate of DP-SGD varies by a factor of thousands, with the clipping norm, the noise, the
number of patients and the length of the run. It is nearly the one with which all the noise of a run
moves each weight by a fixed distance. If there is little noise, the clipping norm limits the steps
instead. The rate follows only from public settings and the noisy count, so it costs no epsilon.

``benchmarks/dp_sgd/rates.py`` compares it with the best fixed rate.
"""

import math

from fluffle.schemas import Plan
from fluffle.schemas.privacy_accounting import DpSgdNoise

#: The standard deviation of the noise that a whole run leaves in each weight.
_DRIFT = 0.3
#: Without noise, a run of T steps has steps of at most this length / sqrt(T).
_REACH = 30.0


def suitable_rate(plan: Plan, noise: DpSgdNoise, patients: int) -> float:
    """Returns the rate of SGD for a client with this noisy number of patients."""
    table = plan.dp_sgd
    assert table is not None
    assert table.trainings is not None
    clients = plan.task.clients + len((plan.residents or "").split())
    averaged = plan.averaged_updates or clients
    # If only some clients train at a time, the model takes more steps than each client.
    steps = noise.steps * table.trainings * clients / averaged
    of_step = noise.noise_multiplier / (noise.sampling_rate * patients * math.sqrt(averaged))
    limit = math.hypot(of_step / _DRIFT, 1 / _REACH)
    return (1 - plan.training.momentum) / (table.clip_norm * math.sqrt(steps) * limit)

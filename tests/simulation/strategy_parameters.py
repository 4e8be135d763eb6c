"""Parameters with which each strategy runs in a small simulation."""

from typing import Any

#: What they cannot do without, and what suits so short a run.
PARAMETERS: dict[str, dict[str, Any]] = {
    "fedavgm": {"server_beta_1": 0.5, "server_learning_rate": 0.5},
    "fedadagrad": {"server_learning_rate": 0.5},
    "fedadam": {"server_learning_rate": 0.2},
    "fedyogi": {"server_learning_rate": 0.2},
    "ringmaster": {"delay_threshold": 6, "server_learning_rate": 0.5, "quorum": 1},
    "fedasync": {"quorum": 1},
    "ace": {"quorum": 1},
    "norm-bounding": {"norm_bound": 1.0},
    # Five of ten exponential durations of a second are over after 0.7 s, and more come twice.
    "fedfix": {"trigger": "deadline", "deadline_s": 0.7, "quorum": None},
}

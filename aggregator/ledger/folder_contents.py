"""The names of all that Fluffle writes into the folder of a run or a sweep, as patterns."""

import os
from pathlib import Path

from fluffle.base.private_folders import is_named

#: These hold updates, clients' states or keys.
SECRETS = (
    *("ledger.sqlite*", "weights", "updates", "clients", "incoming", "rollback", "replies.journal"),
    *(".checkpoint", ".recorded", "replaced-*", "helper", "rabbitmq", "logs"),
)
#: Commands read these, and no command can make them again.
RECORDS = (
    *("experiment.toml", "trace.csv", "hardware.csv", "code", "module.pt", "ledger.sha256"),
    *("architecture.json", "baselines.json", "clients.json", "confusion.json", "environment.json"),
    *("findings.json", "hosts.json", "live.json", "patients.json", "provenance.json"),
    *("summary.json", "events.jsonl", ".inputs.json", "sweep.json", "halving.json", "failed.txt"),
    ".task-files.json",
)
_MODELS = ("model", "best", "last", "*trained", "shared*", "version-*", "*-of-client-*")
_OF_MODELS = (".keras", ".safetensors", ".npz", ".savedmodel", ".names.json", ".encoding.json")
_OTHERS = (
    *(model + ending for model in _MODELS for ending in (*_OF_MODELS, "-adapter")),
    *("adapter", "model.txt", "*.partial*", "live.tmp", ".link", "current", ".current"),
    *("metrics.csv", "metrics.jsonl", "runs.csv", "table.csv", "report", "study-figures"),
    *("tuning", "*seed=*", ".lock", ".locks", ".*.lock", ".*.new", ".*.old", "lost+found"),
)


def is_of_run(path: Path) -> bool:
    """Returns whether Fluffle has made this file or folder at the top of a run or a sweep."""
    return is_named(path, (*SECRETS, *RECORDS, *_OTHERS)) or holds_runs(path)


def holds_runs(folder: Path) -> bool:
    """Returns whether this is the folder of a run or a sweep."""
    if os.path.exists(folder / "ledger.sqlite") or os.path.exists(folder / "rollback/origin.json"):
        return True
    try:
        with (folder / "sweep.json").open("rb") as file:
            return file.read(16).startswith(b'{\n "clock": ')
    except OSError:
        return False

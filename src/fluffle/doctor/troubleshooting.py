"""Answers to four common questions, with the facts of this machine."""

from collections.abc import Callable, Mapping
from typing import Any

#: The name of a check -> its facts.
Facts = Mapping[str, Mapping[str, Any]]

#: If a write takes more milliseconds than this, the disk limits the versions per minute.
_SLOW_SYNC_MS = 100.0


def _cannot_connect(facts: Facts) -> str:
    broker = facts["broker"]
    server = facts["rabbitmq"]
    if broker.get("reachable"):
        return (
            "The broker answers. Workers connect to the broker themselves, so no other port must "
            "be open."
        )
    if broker["url"]:
        return (
            "The broker cannot be used. The line 'broker' above gives the reason. Only the "
            "broker's port must be open, because workers connect to the broker themselves. "
            "`fluffle run` works without a broker."
        )
    local = ", and `--broker local` starts the server that is installed here"
    local = local if server["scripts"] else ""
    return f"`fluffle run` needs no server{local}. `fluffle doctor --broker URL` tests your server."


def _out_of_memory(facts: Facts) -> str:
    fit = facts["memory"]["worker_processes"]
    cores = facts["python"]["cores"]
    return (
        f"{fit} worker processes (--workers) fit into memory now. One process can train any "
        f"number of clients: --slots {cores} trains {cores} at a time. A smaller "
        "training.batch_size also saves memory."
    )


def _unstable(facts: Facts) -> str:
    load = facts["python"]["load"]
    cores = facts["python"]["cores"]
    on_gpu = "combines its updates in the same order"
    on_cpu = "makes exactly the same model"
    same = on_gpu if facts["gpu"]["usable"] else on_cpu
    busy = f". The machine is busy (load {load:g}), so clients may finish after their deadlines"
    busy = busy if load > 2 * cores else ""
    return (
        "Use the same experiment.seed for each run. With aggregation.deterministic, which needs "
        f"cohorts, each run then {same}. If you have set aggregation.quorum, increase "
        f"or remove it. If clients have different data, increase training.proximal_mu{busy}."
    )


def _slow(facts: Facts) -> str:
    sync_ms = facts["disk"]["sync_ms"]
    waiting = facts["broker"].get("waiting")
    if sync_ms is None:
        disk = "--out cannot be written"
    else:
        pace = "slow: put --out on a local disk" if sync_ms > _SLOW_SYNC_MS else "fine"
        disk = f"writing a small version takes {sync_ms:g} ms here ({pace})"
    queue = f", and {waiting} updates wait at the broker" if waiting is not None else ""
    return (
        f"{disk}{queue}. A version waits for the trainings of its round. To make versions "
        "sooner, set a small aggregation.quorum or aggregation.deadline_s."
    )


TROUBLES: Mapping[str, Callable[[Facts], str]] = {
    "cannot connect": _cannot_connect,
    "out of memory": _out_of_memory,
    "unstable results": _unstable,
    "slow aggregation": _slow,
}

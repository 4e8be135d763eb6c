"""Checks the description of the clients' data before a run, in whichever form they came.

A new form of data puts what it states into a ``Description``, and needs a case in
``tests/worker/data/test_ways_in.py``.
"""

import logging
from collections.abc import Iterator

import numpy as np

from fluffle.plugins.user_code import HERE
from fluffle.schemas import Experiment
from fluffle.worker.checks.logger import log
from fluffle.worker.data.alignment import description_of
from fluffle.worker.data.copies import share_in_training
from fluffle.worker.data.declared_classes import names_of, renumbered_owners
from fluffle.worker.data.description import Numbering
from fluffle.worker.data.description_diff import class_conflict
from fluffle.worker.data.groups import missing_group_warnings
from fluffle.worker.data.nested_arrays import Examples
from fluffle.worker.files.reading_summary import format_names
from fluffle.worker.tasks.registry import users_code
from fluffle.worker.tasks.task import StreamedTask, Task, is_built_in, originals_in, sets_aside
from fluffle.worker.tasks.torch.stored_values import with_stored_signatures
from fluffle.worker.tasks.torch.task import TorchTask, has_step


def check_client_data(task: Task, experiment: Experiment) -> None:
    """Call this after the engine has tried the task, which reads its examples."""
    if "dataset" not in task._read or isinstance(task, StreamedTask):
        return
    with users_code(task):
        if task.holds_out:
            _ = task.decided_on  # this reads validation()
        if log.isEnabledFor(logging.WARNING):  # a sweep warns only once
            doubts = [*_other_classes(task), *_lost_clients(task, experiment)]
            doubts += [*_other_clients(task), *_copies(task)]
            groups = description_of(task._read["dataset"]).groups
            if task._fluffle.groups is not None and groups is not None:  # readers warn themselves
                doubts += missing_group_warnings(groups)
            for doubt in doubts:
                log.warning("%s", doubt)


def _other_classes(task: Task) -> Iterator[str]:
    parts = {f"{part}()": description_of(examples) for part, examples in task._read.items()}
    stated = [one for about in parts.values() for one in about.numberings]
    # The labels of readers have been given the same numbers already.
    of_readers = [Numbering(name, one.classes) for name, one in parts.items() if one.classes]
    conflict = class_conflict([*of_readers[:1], *stated], names_of(task.classes))
    if stated and conflict:
        yield conflict.text


def _has_step(task: Task) -> bool:
    return isinstance(task, TorchTask) and has_step(task)


def _lost_clients(task: Task, experiment: Experiment) -> Iterator[str]:
    """Yields a warning if the default partition ignores the clients that the data have."""
    is_divided = task.partition.kind == "contiguous" and task.clients > 1
    # For a script's task, ``task_defaults`` has chosen the partition, or said why not.
    is_known = hasattr(task, "is_natural") and experiment.task.name.startswith(f"{HERE}:")
    if not is_divided or is_known or type(task).client_indices is not Task.client_indices:
        return
    names = description_of(task._read["dataset"]).clients
    cut = f"the examples are cut into {task.clients:,} equal parts"
    if task.owners() is not None:
        whose = f", which ignore the clients {format_names(names)}" if names else ""
        yield f"owners() has no effect. To use it, set partition.kind = 'natural'. Now {cut}{whose}"
    elif len(names) > 1:
        yield (
            f"dataset() has the clients {format_names(names)}, but {cut}. To keep these clients, "
            "return the data's owners from owners(), and set partition.kind = 'natural'"
        )


def _other_clients(task: Task) -> Iterator[str]:
    """Yields a warning if a client seems to have another name in the test examples."""
    if "test" not in task._read or task.partition.kind != "natural":
        return
    known, names = ({*description_of(task._read[part]).clients} for part in ("dataset", "test"))
    # It is usual to test on only some of the clients, or on further ones.
    if not (names - known and known - names and (names & known or len(names) == len(known))):
        return
    owners = task.test_owners()
    if owners is not None and np.min(renumbered_owners(owners, task.owners())) < 0:
        yield (
            f"only test() has the client {format_names(sorted(names - known))}, and only dataset() "
            f"has {format_names(sorted(known - names))}, so these get no results of their own. If "
            "they are the same clients, give them the same names"
        )


def _copies(task: Task) -> Iterator[str]:
    if is_built_in(task) or task._fluffle.fold.holds_nothing_out:
        return
    if sets_aside(task) and (originals := originals_in(task)) is not None:
        seen = (
            f"the {len(originals):,} examples of dataset() are copies of "
            f"{len(np.unique(originals)):,}"
        )
        owners = task.owners() if task.partition.kind == "natural" else None
        if np.isin(originals[task._held_out], np.delete(originals, task._held_out)).any():
            yield (
                f"{seen}, and in this run, clients train on copies of the validation examples. "
                "Remove the copies, or set task.validation = 0"
            )
        elif owners is not None and (np.take(owners, originals) != owners).any():
            yield (
                f"{seen}, and several clients hold the same examples. Unless you intend this, give "
                "each client only its own examples"
            )
        else:  # as after oversampling
            log.info("%s. When validation examples are held out, copies stay together", seen)
    training = task._read["dataset"]
    about = description_of(training)
    are_unread = about.identities is not None and about.signatures is None
    if are_unread and _has_step(task) and not training.y.size:
        return  # the step may train and test on different parts of an item, such as a graph's nodes
    for part, examples in {"test": task._fluffle.own_test, **task._read}.items():
        if examples and part != "dataset" and (share := _share_of_copies(task, part, examples)):
            yield (
                f"{share:.0%} of the examples of {part}() are also in dataset(), so the {part} "
                "does not show how well the model does on new examples. Remove these copies, and "
                "split the data before you repeat or oversample them"
            )


def _share_of_copies(task: Task, part: str, examples: Examples) -> float:
    training = task._read["dataset"]
    share = share_in_training(examples, training)
    are_read = all(description_of(one).signatures is not None for one in (examples, training))
    if share or are_read or not isinstance(task, TorchTask) or part not in task._parts:
        return share
    own = with_stored_signatures(examples, task._parts[part].items)
    other = own and with_stored_signatures(training, task._parts["dataset"].items)
    return share_in_training(own, other) if own and other else 0.0

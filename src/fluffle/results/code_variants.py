"""Finds runs that name the same files, but were made with different code or data. Tables and
figures keep such runs apart, as if the hash of the code or the data were a setting.

``data_hash`` covers the files that a reader of Fluffle has read. Data that the user's own code
reads may depend on the seed, so Fluffle only warns if the seeds do not explain a difference.

For a class in a notebook, ``code_hash`` also covers the functions, numbers, strings and tuples that
the class refers to, even through ``args.rate`` or ``config["rate"]``. Lists and arrays are left
out, because they may follow from the seed.
"""

import hashlib
import json
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from fluffle.aggregator.ledger.earlier import formula_label
from fluffle.aggregator.ledger.provenance import CODE, named_classes, stages_of
from fluffle.aggregator.ledger.view import read_run_meta
from fluffle.base import logs
from fluffle.plugins.captured_globals import hash_of
from fluffle.plugins.code_files import code_sha256
from fluffle.plugins.normalised_code import normalise_files
from fluffle.schemas import Experiment
from fluffle.schemas.metadata.provenance import ProvenanceStage
from fluffle.schemas.metadata.surroundings import DATA_MARK

_log = logging.getLogger(__name__)

CODE_HASH = "code_hash"
DATA_HASH = "data_hash"
FORMULA = "formula"
#: Instead of the hash of code that an earlier release did not store.
_UNKNOWN = "unknown"
#: The number of digits of a hash in a table.
_DIGITS = 8


def variants_of(runs: Mapping[Path, Experiment], warn: bool = True) -> dict[Path, dict[str, str]]:
    """Returns each run's values for the columns ``code_hash``, ``data_hash`` and ``formula``. A
    column exists only if comparable runs differ in it.
    """
    stages = {folder: stages_of(folder, read_run_meta(folder)) for folder in _of_users(runs)}
    groups: dict[str, list[Path]] = {}
    for folder in stages:
        task = runs[folder].task
        key = json.dumps([named_classes(runs[folder]), task.name, task.parameters], sort_keys=True)
        groups.setdefault(key, []).append(folder)
    code = _code_hashes(stages)
    data: dict[Path, str] = {}
    changed: set[str] = set()
    for group in groups.values():
        data |= _data_hashes({folder: stages[folder] for folder in group})
        around = {folder: _settings_in(one) for folder in group for one in stages[folder][-1:]}
        for folder, values in _other_surroundings(around, code, runs).items():
            code[folder] = hash_of((code[folder], values))[:_DIGITS]
            changed |= values.keys()
    variants: dict[Path, dict[str, str]] = {folder: {} for folder in runs}
    for column, hashes in {CODE_HASH: code, DATA_HASH: data}.items():
        if any(
            len({hashes[folder] for folder in group} - {_UNKNOWN}) > 1 for group in groups.values()
        ):
            for folder in runs:
                variants[folder][column] = hashes.get(folder, "")
            if warn:
                what = column.removesuffix("_hash")
                if changed and column == CODE_HASH:
                    what += f" (see {min(changed)})"
                logs.warn(
                    _log,
                    "These runs were made with different %s, so they are kept apart by %s.",
                    what,
                    column,
                )
    formulas = {folder: formula_label(runs[folder], read_run_meta(folder)) for folder in runs}
    if len({formulas[folder] for folder in runs if runs[folder].has_rounds}) > 1:
        for folder in runs:
            variants[folder][FORMULA] = formulas[folder]
        if warn:
            logs.warn(
                _log,
                "These runs were made with different rules of balanced, so they are kept apart by "
                "formula. To compare them, repeat all runs in a new folder.",
            )
    is_partly_known = _UNKNOWN in code.values() and len({*code.values()}) > 1
    if warn and is_partly_known:
        logs.warn(
            _log,
            "An earlier release made %d of these runs, and did not store their code. Fluffle "
            "cannot tell whether all runs had the same code and data.",
            [*code.values()].count(_UNKNOWN),
        )
    if warn and (
        doubt := differing_tests_warning(runs) or _other_examples_warning(runs, stages, variants)
    ):
        logs.warn(_log, "%s", doubt)
    return variants


def _other_examples_warning(
    runs: Mapping[Path, Experiment],
    stages: Mapping[Path, Sequence[ProvenanceStage]],
    variants: Mapping[Path, Mapping[str, str]],
) -> str | None:
    """Returns a warning if runs of one task have examples that their seeds do not explain: one seed
    has two sets of examples, or several seeds share a set that another seed does not have.
    """
    groups: dict[tuple[str, str], dict[str, list[Path]]] = {}
    for folder, history in stages.items():
        tables = runs[folder].model_dump(mode="json", include={"task", "partition"})
        task = json.dumps([tables, variants[folder]], sort_keys=True)
        for part, facts in history[-1].data.parts.items() if history else ():
            groups.setdefault((task, part), {}).setdefault(facts.fingerprint, []).append(folder)
    for (_, part), by_examples in groups.items():
        seeds = [{runs[one].experiment.seed for one in same} for same in by_examples.values()]
        are_by_seed = sum(map(len, seeds)) == len(seeds) == len(set[int]().union(*seeds))
        if len(seeds) > 1 and not are_by_seed:
            first, second, *_ = (same[0] for same in by_examples.values())
            return (
                f"{first} and {second} got different examples from {part}, and their seeds do not "
                "explain it. A table mixes such runs. Unless you intend this, repeat all runs with "
                "the same data in a new folder."
            )
    return None


def differing_tests_warning(runs: Mapping[Path, Experiment]) -> str | None:
    """Returns a warning if the runs were not all measured on the same test examples."""
    by_seed: dict[tuple[int, object], dict[str, Path]] = {}
    for folder in _of_users(runs):
        for stage in stages_of(folder, read_run_meta(folder))[-1:]:
            if test := stage.data.parts.get("test()"):
                task = runs[folder].task
                split = task.folds, task.fold or 0, task.validators
                tests = by_seed.setdefault((runs[folder].experiment.seed, split), {})
                tests.setdefault(test.fingerprint, folder)
    for first, *others in map(dict.values, by_seed.values()):
        if others:
            return (
                f"{first} and {others[0]} have different test examples, or encode them "
                "differently. A difference between their results may come from that."
            )
    if len({test for tests in by_seed.values() for test in tests}) > len(
        {split for _, split in by_seed}
    ):
        return "Runs with different seeds have different test examples, as in a cross-validation."
    return None


def _of_users(runs: Mapping[Path, Experiment]) -> list[Path]:
    """Returns the runs that have code of the user."""
    return [folder for folder, experiment in runs.items() if named_classes(experiment)]


def _code_hashes(runs: Mapping[Path, Sequence[ProvenanceStage]]) -> dict[Path, str]:
    """Runs whose code differs only in comments or line ends get the hash of the first of them."""
    hashes = {folder: _code_hash(stages) for folder, stages in runs.items()}
    first: dict[str, str] = {}
    for folder, stages in runs.items():
        if len(stages) == 1 and hashes[folder] != _UNKNOWN:
            with suppress(OSError):
                files = {name: (folder / CODE / name).read_bytes() for name in stages[0].code}
                hashes[folder] = first.setdefault(
                    code_sha256(normalise_files(files)), hashes[folder]
                )
    return hashes


def _settings_in(stage: ProvenanceStage) -> dict[str, str]:
    return {name: one for name, one in stage.surroundings.items() if DATA_MARK not in one}


def _other_surroundings(
    around: Mapping[Path, Mapping[str, str]],
    code: Mapping[Path, str],
    runs: Mapping[Path, Experiment],
) -> dict[Path, dict[str, str]]:
    """Returns the constants and functions in which runs differ although their files are equal."""
    others: dict[Path, dict[str, str]] = {}
    for digest in {code[folder] for folder in around}:
        equal = [folder for folder in around if code[folder] == digest and around[folder]]
        # A script's loop over seeds or folds has a variable that differs, too.
        seeds = [hash_of(runs[folder].experiment.seed) for folder in equal]
        folds = [hash_of(runs[folder].task.fold or 0) for folder in equal]
        for name in around[equal[0]] if equal else ():
            values = [around[folder].get(name, "") for folder in equal]
            if all(values) and len(set(values)) > 1 and values not in (seeds, folds):
                for folder, value in zip(equal, values, strict=True):
                    others.setdefault(folder, {})[name] = value
    return others


def _code_hash(stages: Sequence[ProvenanceStage]) -> str:
    """Returns the short hash of a run's code; ``a+b`` if the code was changed during the run."""
    if not stages or stages[0].code_sha256 is None:
        return _UNKNOWN
    return "+".join(dict.fromkeys((stage.code_sha256 or "")[:_DIGITS] for stage in stages))


def _data_hashes(group: Mapping[Path, Sequence[ProvenanceStage]]) -> dict[Path, str]:
    """Returns a short hash of the files that all of these runs have read. The examples of the task
    itself cannot be compared, because they may depend on the seed.
    """
    described = {
        folder: [stage.data.files for stage in stages if stage.data.files]
        for folder, stages in group.items()
    }
    names = [set(files) for history in described.values() for files in history]
    shared = sorted(set.intersection(*names)) if names else []
    hashes = {}
    for folder, history in described.items():
        texts = [" ".join(files[name].fingerprint for name in shared) for files in history]
        digests = [hashlib.sha256(text.encode()).hexdigest()[:_DIGITS] for text in texts]
        hashes[folder] = "+".join(dict.fromkeys(digests)) or _UNKNOWN
    return hashes

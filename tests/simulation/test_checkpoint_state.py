"""A checkpoint has the whole state of a simulation."""

import json
from collections.abc import Iterator
from contextlib import closing, suppress
from inspect import signature
from pathlib import Path
from typing import Any

import pytest

from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.aggregator.verify import verify
from fluffle.base.checkpoint_fields import saved_fields
from fluffle.simulation.checkpoint_format import names_of
from fluffle.simulation.checkpoint_state import PARTS, RECORDS, layout, restore_state, state_of
from tests.simulation.stopping import Crash, experiment, record, start

#: For each class, the attributes that no checkpoint needs: they follow from the experiment or the
#: ledger, are made again from stored values, or have no effect on results.
NOT_SAVED = {
    "Interrupted": """clock service busy_s earlier_s events crashes _arrivals _checkpoint _clients
        _code _evaluations _event_log _events _experiment _folder _helper _port _schedule _own_state
        _has_outdated_checkpoint _started _states _stop _trainers _remote devices slots""",
    "Clock": "",
    "Arrivals": "_always_there _clients _count _next_start _service",
    "Clients": """trainings _at_work _counts _events _fetched _log _meanwhile _patience_s _pool
        _sized _tie_seed
        _states _submit _tell_lost needed_states""",
    "SimulatedDevices": "_devices",
    "DownloadSizes": "_newest",
    "Evaluations": "_events _log _next_timer _submit _trainings",
    "EvaluationSchedule": "_ended",
    "Leader": """call_at outcome presence status _ahead _ask_again_at _asked _clock _experiment
        _fetched_bytes _for_turns _hold_at_most _releases _observers _participants _port
        _traces _states _client_names _replies _declarations _namesakes""",
    "Intake": "_asked _deliveries _knows_model _largest _normal _port _resumes _senders",
    "Ledger": """durable epoch folder store _beside _cache _closed _db _entered _every_updates
        _has_rejected _has_user_strategy _new_states _older _on_locked _rejections _replica
        _cache_can_wait
        _is_endless _leader_file""",
    "Archive": "_durable _epoch _file _folder _segments _size",
    "Coordinator": "rules experiment run plan plugins liveness roster rest suspects",
    "Run": """experiment strategy stamp plan rules trigger rest liveness has_evaluator wait
        is_rationed asks_sites failed_initialisers one_per_client suspects""",
    # The data of a simulation never change.
    "KnownEvaluations": "site_means compared_from evaluated",
    # A simulation has no workers.
    "Workers": "_workers _return_until",
    "Dispatcher": """adds_noise finished look_at queue _experiment _is_cohort _may_speculate
        _may_drop_out _hangs durations _unsent _suspects _last_place _taken
        _has_slots_since _resumes_at _starving _earlier""",
    "WorkerFailures": "_errors _failed_on",
    "Buffer": "expected together_bytes _in_client_order _masked _quorum _strategy _summing"
    " _update_bytes",
    "ConcurrentTurns": """_names_site_states _concurrency _experiment _once_per_buffer _run
        _max_trainings _keeps_states _selector""",
    "CohortTurns": """_names_site_states _concurrency _experiment _once_per_buffer _run
        _max_trainings _keeps_states _sampling_key _selector""",
    "Roster": "",
    "Round": "",
    "TurnTimeout": "_most _said",
    # A selection observes the ledger's versions again.
    "Selector": "_absent _admits_all _arrival _clients _duration _seed selection",
    "UpdateAdmission": """rules _is_endless _any_extras _widens _takes_submodels _measures
        _rejects_long _compares_in_buffer _copies_integers
        _too_long changes _drift columns""",
    "OutlierDetector": "_table _sends _medians _maxima _scales _first_lengths",
    "EarlyStopping": "_table",
    "Timers": "hold_s _experiment",
    "FailedTrainings": "_tries",
}

#: The names in the checkpoints of all releases. A release adds its ``layout()``.
RELEASED = json.loads(Path(__file__).with_name("stored_names.json").read_text())

COHORTS = {"mode": "cohort", "concurrency": None, "sampling_rate": 0.3}
PRIVATE = {"clip_norm": 1.0, "noise_multiplier": 0.3}
KINDS: dict[str, dict[str, Any]] = {
    "kept updates, some too stale": {"aggregation": {"keep_updates": True, "max_staleness": 2}},
    "stopped trainings": {
        "aggregation": {"max_staleness": 1, "quorum": 2},
        "participation": {"stop_stale": True},
    },
    "the default strategy": {"aggregation": {"strategy": None}},
    "own weights, waiting clients": {"aggregation": {"strategy": "walk.py:Own"}},
    "no time": {"devices": None, "training": {"keep_state": False}},
    "absent devices, deadlines": {
        "devices": {"availability": "on_off", "on_s": 20.0, "off_s": 30.0},
        "participation": {"assignment_deadline_s": 5.0, "pause_s": [0.5, 2.0]},
        "aggregation": {"deadline_s": 6.0},
    },
    "deterministic cohorts": {
        "participation": {**COHORTS, "assignment_deadline_s": 9.0},
        "aggregation": {"quorum": None, "deterministic": True, "on_deadline": "extend"},
        "devices": {"dropout": 0.4},
        "experiment": {"versions": 6},
    },
    "a cache, a selection that learns": {
        "aggregation": {"strategy": "ca2fl"},
        "participation": {"selection": "oort", "selection_parameters": {"pacer_step_s": 3.0}},
    },
    "median, error feedback": {
        "aggregation": {"strategy": "median"},
        "update": [{"kind": "top_k", "share": 0.5}],
    },
    "patience": {"experiment": {"versions": 40, "patience": 2, "min_delta": 0.05}},
    "correlated noise": {
        "privacy": {**PRIVATE, "mechanism": "banded-mf"},
        "participation": {"selection": "min-separation", "selection_parameters": {"separation": 3}},
    },
    "secret cohorts": {
        "privacy": {**PRIVATE, "sampling": "poisson"},
        "participation": {**COHORTS, "assignment_deadline_s": 9.0},
        "aggregation": {"strategy": "fedavg", "quorum": None, "weighting": "uniform"},
    },
    "masks": {"secure_aggregation": {"min_clients": 2}, "admission": {"norm_factor": 0.0}},
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_run_that_stops_and_crashes_everywhere_is_the_run_that_never_did(
    here: Path, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    given = experiment(**KINDS[kind])
    assert start(given, here / "whole").run() == "finished"
    # When a run stops after every few events, and now and then crashes far beyond its checkpoint
    stops = 0
    with caplog.at_level("INFO", "fluffle.simulation"):
        while start(given, here / "parts", events=7).run() == "stopped":
            stops += 1
            assert stops < 100
            if stops % 4 == 0:
                with suppress(Crash):
                    start(given, here / "parts", events=25, crashes=True).run()
    # Then it has always continued from a checkpoint, to the same end
    assert stops >= 4
    assert "from the beginning" not in caplog.text
    assert record(here / "parts") == record(here / "whole")
    with closing(LedgerReader(here / "parts")) as ledger:
        assert verify(ledger) == []


def saved_attributes(part: Any) -> Iterator[tuple[Any, str]]:
    """Yields each attribute on the way to a stored value, with the object that has it."""
    for path in filter(None, getattr(part, "SAVED", {}).values()):
        owner = part
        for name in path.split("."):
            yield owner, name
            owner = getattr(owner, name)


@pytest.mark.parametrize("kind", ["kept updates, some too stale", "deterministic cohorts"])
def test_every_attribute_is_saved_or_known_to_need_no_saving(here: Path, kind: str) -> None:
    tables = KINDS[kind] | {"aggregation": KINDS[kind]["aggregation"] | {"keep_updates": True}}
    run = start(experiment(**tables), here / "run", events=30)
    assert run.run() == "stopped"
    assert run.service.leader is not None
    objects = [run, *run._parts(run.service.leader).values()]
    known = set()
    for one in objects:
        for owner, name in saved_attributes(one):
            known.add((id(owner), name))
            if isinstance(value := getattr(owner, name), tuple(PARTS.values())):
                objects.append(value)
    assert all(any(isinstance(one, part) for one in objects) for part in PARTS.values())
    # The coordinator also stores values of objects that are no parts, such as its `Run`.
    holders = [run.service.leader.coordinator]
    for one in holders:
        for name, value in vars(one).items():
            is_part = isinstance(value, tuple(PARTS.values()))
            if is_part and value in objects:
                known.add((id(one), name))
            elif not is_part and type(value).__name__ in NOT_SAVED:
                known.add((id(one), name))
                holders += [] if value in holders else [value]
    forgotten = {
        f"{type(one).__name__}.{name}"
        for one in (*objects, *holders)
        for name in vars(one)
        if (id(one), name) not in known and name not in NOT_SAVED[type(one).__name__].split()
    }
    assert not forgotten, "if it changes during a run, add it to SAVED; otherwise to NOT_SAVED"


@pytest.mark.slow
def test_stored_names_stay() -> None:
    now = layout()
    lost = {f"{kind}.{name}" for kind in RELEASED for name in RELEASED[kind]}
    lost -= {f"{kind}.{name}" for kind in now for name in now[kind]}
    assert not lost, "users' checkpoints have these names: see fluffle.base.checkpoint_fields"


@pytest.mark.slow
@pytest.mark.parametrize("kind", sorted(RECORDS.keys() & RELEASED.keys()))
def test_new_fields_of_records_have_defaults(kind: str) -> None:
    record = RECORDS[kind]
    fields = signature(record).parameters
    required = {name for name, field in fields.items() if field.default is field.empty}
    assert required <= {names_of(record)[name] for name in RELEASED[kind]}


@pytest.mark.slow
def test_a_part_reads_the_state_of_an_earlier_release() -> None:
    class Later:
        SAVED = saved_fields("kept", "added", _old="renamed", removed=None)

        def __init__(self) -> None:
            self.kept = self.added = self.renamed = 0

    part = Later()
    restore_state(part, {"kept": 1, "_old": 2, "removed": 3})
    assert vars(part) == {"kept": 1, "added": 0, "renamed": 2}
    assert state_of(part) == {"kept": 1, "added": 0, "_old": 2}

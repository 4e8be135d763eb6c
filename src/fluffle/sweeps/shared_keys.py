"""Recognises a sweep's earlier runs in a grid that has other keys, so that none is done and counted
twice. An example is a grid that gains a key, and lists the value that the experiment already had.
"""

import json
from dataclasses import replace

from fluffle.sweeps.planned_run import PlannedRun, Settings

Runs = tuple[PlannedRun, ...]


def with_shared_keys(planned: Runs, known: Runs) -> tuple[Runs, Runs]:
    """Returns the planned and the known runs. If the settings of two of them give the same
    experiment, all runs with either get the keys of both.
    """
    new, old = ({_text(cell.compared) for cell in cells} for cells in (planned, known))
    unplanned = {_experiment(cell): cell for cell in known if _text(cell.compared) not in new}
    shared: dict[str, Settings] = {}
    for cell in planned if unplanned else ():
        same = unplanned.get(_experiment(cell))
        if same is None or _text(cell.compared) in old or len({cell.name, same.name} - {""}) > 1:
            continue
        both = {**same.compared, **cell.compared}
        pair = {_text(cell.compared), _text(same.compared)}
        is_taken = _text(both) not in pair and (_text(both) in new or _text(both) in old)
        if not (is_taken or pair & shared.keys()):
            shared |= dict.fromkeys(pair, both)

    def with_keys(cell: PlannedRun) -> PlannedRun:
        return replace(cell, settings={**cell.settings, **shared.get(_text(cell.compared), {})})

    return tuple(map(with_keys, planned)), tuple(map(with_keys, known))


def _text(settings: Settings) -> str:
    return json.dumps(settings, sort_keys=True)


def _experiment(cell: PlannedRun) -> str:
    return _text(cell.resolved.experiment.model_dump(mode="json"))

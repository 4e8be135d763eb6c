"""Saves the models of a finished run for an aggregator, which itself imports no framework."""

import logging
from pathlib import Path

from fluffle.base.command_lines import shell_command
from fluffle.base.errors import UserError
from fluffle.plugins.registry import default_code_folder
from fluffle.runner.child_process import Answer, call_in_subprocess, check_free_memory
from fluffle.schemas import Experiment

_log = logging.getLogger(__name__)


def save_in_subprocess(folder: Path, experiment: Experiment, code: Path) -> bool:
    """Write the files with which ``fluffle run`` ends. If this machine cannot, for example because
    it lacks the framework, log why and return False.
    """
    try:
        check_free_memory()
        _log.info("saving the model")
        call_in_subprocess(_save, experiment, code, str(folder))
    except (UserError, OSError) as error:
        why = str(error).rstrip(".") or "the process was killed"
        _log.info(f"Not all files of the model were saved here: {why}.")
        _log.info(
            f"Where the task can run, this saves the model: {shell_command('export', folder)}"
        )
        return False
    return True


def _save(experiment: Experiment, folder: str) -> Answer:
    from fluffle.results.client_results import save_client_results
    from fluffle.results.export import write_models
    from fluffle.results.result_measurement import measure_result

    write_models(Path(folder), default_code_folder())
    save_client_results(Path(folder), default_code_folder(), unasked=True)
    measure_result(Path(folder), default_code_folder())
    return {}, {}

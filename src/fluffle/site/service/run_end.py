"""The end of a run at a site: the last version, the best one, and leaving.

At the end of a run, the leader publishes the last version again, together with the best one.
"""

import logging
from pathlib import Path

from fluffle.base.memory import trim_memory
from fluffle.schemas import GlobalModel
from fluffle.site.service.best_version import keep_best_version
from fluffle.site.service.context import SiteContext
from fluffle.site.service.last_version import keep_result
from fluffle.site.service.membership import Membership
from fluffle.site.service.state_machine import SiteStateMachine
from fluffle.worker.services.model_receiver import ReceivedModel

_log = logging.getLogger(__name__)


class SiteRunEnd:
    """Handles the models of runs that are over. Each method returns True if the service should end.
    ``SiteService`` explains the arguments.
    """

    def __init__(
        self,
        site: SiteContext,
        machine: SiteStateMachine,
        membership: Membership,
        stay: bool,
        models_folder: Path | None,
    ) -> None:
        self._site = site
        self._machine = machine
        self._membership = membership
        self._stay = stay
        self._models_folder = models_folder
        #: The run and the number of the last final version, which is published more than once.
        self._measured = ("", -1)
        #: The result that the newest of these messages has named.
        self._result: int | None = None

    def on_final(self, received: ReceivedModel) -> bool:
        """Measure the last version, and store the result. Store the best one, or wait for it."""
        model, headers = received
        part = self._membership.part_in(model)
        is_new = self._measured != (model.run.run_id, model.version)
        if is_new or self._result != headers.result_version:
            self._measured = model.run.run_id, model.version
            self._result = headers.result_version
            self._machine.move("measure last", model)
            keep_result(self._site, received, self._models_folder, part, shares=is_new)
        if self._models_folder and (best := headers.best_version) is not None:
            keep_best_version(self._site, received, best, self._models_folder)
        elif self._models_folder and part and headers.best_follows:
            self._machine.move("await best", model)
            return False
        return self.end_run(model)

    def end_run(self, model: GlobalModel) -> bool:
        """Free the memory of this model's run, and leave it."""
        self._site.drop_task()
        self._site.overlap.forget_examples()
        self._site.gate.drop_download()
        trim_memory()
        self._machine.move("end run", model)
        if self._membership.part_in(model) is None:
            return False
        self._membership.leave()
        outlook = "; waiting for the next" if self._stay else ""
        _log.info(f"run {model.run.run_id} is over{outlook}")
        return not self._stay

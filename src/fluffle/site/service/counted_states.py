"""Stores a site's state that must match its counted updates, such as SCAFFOLD's control variate.

As for a pooled client, the aggregator names the state from which the site continues, and rejects an
update that began with another one (``fluffle.worker.services.client_state_store``). The model
brings the name, because a site gets no turns.

After a crash, a site may repeat a training whose update is already on its way. Noise, a GPU or new
data can give another result, and either update may count. So the site keeps the first one's tensors
beside its state, and sends these again.
"""

import hashlib
import json

from fluffle.base.durable_files import sync_folder
from fluffle.schemas import ClientUpdate, GlobalModel, Tensors
from fluffle.schemas.messages import state_name
from fluffle.schemas.study.proposals import site_settings
from fluffle.worker.services.client_state_store import ClientStates

LOST_STATE = (
    "the site lacks the state of its last counted update. Restore the newest folders of the site "
    "and the run, or begin anew with fluffle rollback"
)


class CountedStates:
    """A site's states before and after its training of one model. The methods raise UserError."""

    def __init__(self, states: ClientStates, model: GlobalModel, site: str) -> None:
        self._states = states
        self._plan = model.plan
        self._version = str(model.version)
        self._whose = model.run.run_id, site
        self._sent = model.run.run_id, f"{site}.sent"
        self._before = model.state_of(site) or ""
        self._name = state_name(self._before, model.attempt + 1, model.version)

    def load(self) -> Tensors | None:
        """Returns the state that the aggregator has named; None if it is lost."""
        return self._states.load(*self._whose, self._before)

    def is_saved(self) -> bool:
        """Returns whether the site has already trained this model from this state."""
        return self._name in self._states.names(*self._whose)

    def save(self, update: ClientUpdate, state: Tensors) -> ClientUpdate:
        """Save the result of a training. Returns the update that belongs to the saved state."""
        # An update must not leave under other settings, which may promise more protection.
        settings = json.dumps([self._name, site_settings(self._plan)], sort_keys=True)
        name = hashlib.sha256(settings.encode()).hexdigest()[:16]
        if self.is_saved() and (tensors := self._states.load(*self._sent, name)):
            return update.model_copy(update={"tensors": tensors})
        self.drop()
        for older, version in self._states.names(*self._sent).items():
            if version != self._version:  # a restarted aggregator may repeat an earlier attempt
                self._states.drop(*self._sent, older)
        self._states.put(*self._sent, name, update.tensors, self._version)
        self._states.save(*self._whose, self._name, state, self._before)
        files = self._states.file(*self._sent, name), self._states.file(*self._whose, self._name)
        for file in filter(None, files):
            sync_folder(file.parent)
        return update

    def drop(self) -> None:
        """Delete the state after the training."""
        self._states.drop(*self._whose, self._name)

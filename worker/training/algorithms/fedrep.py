"""FedRep's client. Collins, Hassani, Mokhtari, Shakkottai: Exploiting Shared Representations for
Personalized Federated Learning, arXiv 2102.07078, Algorithm 1::

    tau times:  h_k <- GRD(f_k(h_k, phi), h_k, alpha)       the head, which stays with the client
    then:       phi_k <- GRD(f_k(h_k, phi_k), phi_k, alpha)   the body, from phi, for its update

So the head is fitted to the received body before the body changes. The head h_k consists of the
weights that ``[weights] keep`` selects, and continues from the client's last turn. A turn has
``training.epochs`` epochs. The first ``head_epochs`` of them train the head, and the others train
the body. Head and body use the same optimizer. While the head is trained, the optimizer's state for
the body does not change, and vice versa.
"""

from collections.abc import Sequence

from fluffle.schemas.tables.training import ENGINE_NAMES
from fluffle.worker.training.algorithms.base import Algorithm, Phase


class FedRep(Algorithm):
    """Trains first the client's own layers (the head), then the shared layers (the body)."""

    engines = ENGINE_NAMES

    def __init__(self, head_epochs: int | None) -> None:
        """head_epochs: the epochs for the client's own layers. By default (None), all epochs except
        the last one.
        """
        self._head = head_epochs

    def phases(self, epochs: int) -> Sequence[Phase]:
        """Returns two phases: first the client's own layers, then the shared layers."""
        head = epochs - 1 if self._head is None else self._head
        return Phase(head, "keep"), Phase(epochs - head, "send")

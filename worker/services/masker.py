"""Masks a client's updates for secure aggregation, and signs them if necessary."""

from collections.abc import Callable
from dataclasses import dataclass

from fluffle.schemas import ClientUpdate, Plan, UserError
from fluffle.schemas.secure_masks import (
    Sealed,
    check_value_range,
    mask,
    seal_context,
    to_fixed_point,
)
from fluffle.schemas.tables.secure_aggregation import SecurePlan

#: A function that returns an update in the form for sending. Raises: UserError if a value is
#: outside the range that masks allow.
Mask = Callable[[ClientUpdate, SecurePlan], ClientUpdate]


@dataclass(frozen=True)
class Masker:
    """Masks updates for secure aggregation, and signs them if the run requires it.

    helper_key: the public key that a plan's helper must have. If ``helper_key`` is "", the plan may
    have any helper, or no helper.
    signing_key: the site's private key.
    """

    helper_key: str = ""
    signing_key: bytes | None = None

    def __call__(self, update: ClientUpdate, secure: SecurePlan) -> ClientUpdate:
        """Returns the masked update. If the run requires signatures, the update is also signed.
        Raises: UserError if the update cannot be masked or signed.
        """
        if secure.signed and self.signing_key is None:
            raise UserError(
                "This run requires signed updates: start the site with --signing-key FILE."
            )
        words = to_fixed_point(update.tensors, secure.scale, secure.max_value)
        sealed = Sealed(update.run.run_id, words.size, secure.min_clients, secure.max_weight)
        about = seal_context(sealed, update.update_id, update.client)
        signing_key = self.signing_key if secure.signed else None
        masked = mask(words, secure.helper_key, about, signing_key)
        return update.model_copy(update={"tensors": masked})

    def objection_to(self, plan: Plan) -> str:
        """Returns the reason why the site refuses to train with this plan, or "" if it accepts
        the plan.
        """
        secure = plan.secure
        if self.helper_key and secure is None:
            return (
                "in this run, clients send updates without a mask, but this site sends only "
                f"updates that are masked for the helper with the key {self.helper_key}"
            )
        if self.helper_key and secure is not None and secure.helper_key != self.helper_key:
            return (
                f"the run's helper has the key {secure.helper_key}, but this site accepts only the "
                f"helper with the key {self.helper_key}"
            )
        if secure is not None and secure.signed and self.signing_key is None:
            return (
                "the run requires signed updates. Start the site with --signing-key FILE. `fluffle "
                "site check` also creates the key"
            )
        return ""


def defer_masking(update: ClientUpdate, secure: SecurePlan) -> ClientUpdate:
    """Check that the update can be masked, but return the update without a mask. A site's gate
    first checks the update and then masks it itself.
    """
    check_value_range(update.tensors, secure.max_value)
    return update

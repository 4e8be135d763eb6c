"""The reasons why the aggregator rejects a message. Sites learn them, too."""

from collections.abc import Mapping

#: Every reason to reject a message, with its meaning.
REASONS: Mapping[str, str] = {
    "undecodable": "the message is damaged, or is not a message of Fluffle",
    "incomplete": "some parts of the message never arrived",
    "too_large": "the message has far more bytes than an update of this model can have",
    "wrong_type": "this kind of message does not belong in this queue",
    "unknown_run": "the message belongs to another run, which may have left it in the queue",
    "forged": (
        "the update's id does not match its client and turn, or the sender is neither this site's "
        "user on the broker nor one of participation.trusted_users"
    ),
    "no_identity": "the broker does not name the sender, but participation.identity requires this",
    "not_allowed": "the client is not in participation.residents",
    "name_in_use": (
        "another program already takes part under the same name, and only one of them can count. "
        "Give each program its own name, and list it in participation.residents"
    ),
    "wrong_kind": "the update contains weights instead of deltas, or deltas instead of weights",
    "no_model": "the weights of version 0 do not form a model that can be trained",
    "no_examples": "the client trained on no examples",
    "too_many_examples": (
        "the update claims more training examples than admission.max_examples, or far more than "
        "other updates"
    ),
    "unknown_version": "the update's base version does not exist",
    "too_stale": (
        "the update is staler than aggregation.max_staleness allows; to count such updates, "
        "increase this key"
    ),
    "superseded": (
        "a later update of this client was already counted, so this update started from an old "
        "state of the client"
    ),
    "repeated": "an update of this site was already counted for this version or a later version",
    "in_buffer": (
        "the buffer already has an update of this client, and secure_aggregation allows only one "
        "update"
    ),
    "too_soon": (
        "participation.selection does not allow another update of this client so soon after the "
        "last update"
    ),
    "late": "the update came after its round, or after its client's last planned training",
    "unused": "the run had ended when the update arrived",
    "wrong_shape": "the update has other names, dtypes or shapes than the model",
    "changed_integers": "the client changes an array of integers or booleans, which has no mean",
    "other_columns": "the site's table has other columns than the others', or another order",
    "evaluated": "this version already has the largest allowed number of evaluators",
    "too_long": (
        "compared with other updates, the norm of this update is larger than "
        "admission.norm_factor allows"
    ),
    "not_finite": "the update contains NaN, infinity or a value beyond ±1e30",
}

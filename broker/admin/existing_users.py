"""Checks users that already exist on a broker. All applications of a broker share the names of
users, so a user may belong to another application.
"""

import base64
import hashlib
from collections.abc import Collection, Mapping
from typing import Any
from urllib.parse import quote

from fluffle.base.errors import UserError
from fluffle.broker.admin.management_api import Management


def name_taken_error(name: str, certificate: bool = False) -> str:
    """Returns the error for a user name that already exists on the broker, and may belong to
    another application.

    certificate: whether the new user would log in with a certificate instead of a password.
    """
    if certificate:
        return (
            f"the user {name} already exists on this broker. The user belongs to another "
            "application, or you have already invited this site. If the user is yours, run fluffle "
            f"broker remove {name}, then this command again"
        )
    return (
        f"the user {name} already exists on this broker, with another password. The user belongs "
        "to another application, or was created with another folder of passwords. If the user is "
        "yours, add --redraw, which sets a new password"
    )


def merge_existing_users(
    management: Management,
    definitions: Mapping[str, Any],
    passwords: Mapping[str, str],
    redraw: Collection[str] = (),
) -> dict[str, Any]:
    """Returns the definitions with one change: users who already exist on the broker keep their
    tags, their password, and their rights.

    redraw: the existing users that get a new password.
    Raises: UserError if an existing user may belong to another application; otherwise as
    ``Management.read``.
    """
    users = []
    for user in definitions["users"]:
        name = user["name"]
        existing = management.read(f"users/{quote(name, safe='')}")
        if existing is None:
            users.append(user)
            continue
        keys = ["tags"] if name in redraw else ["tags", "password_hash", "hashing_algorithm"]
        if name not in redraw and not _is_password(passwords[name], existing):
            raise UserError(name_taken_error(name, certificate=not passwords[name]))
        users.append({**user, **{key: existing[key] for key in keys}})
    permissions = [_with_earlier(management, new) for new in definitions["permissions"]]
    return {**definitions, "users": users, "permissions": permissions}


def _with_earlier(management: Management, new: Mapping[str, str]) -> dict[str, str]:
    """Returns a user's new rights together with the present ones, such as in other federations."""
    place = "/".join(quote(new[key], safe="") for key in ("vhost", "user"))
    earlier = management.read(f"permissions/{place}") or {}
    rights = dict(new)
    for right in ("configure", "write", "read"):
        if old := earlier.get(right):
            rights[right] = old if new[right] in old else f"{old}|{new[right]}"
    return rights


def _is_password(password: str, user: Mapping[str, Any]) -> bool:
    """Returns whether a user has this password. The empty password matches a user without a
    password.

    RabbitMQ stores four bytes of salt, and then the hash of salt and password
    (https://www.rabbitmq.com/docs/passwords).
    """
    salt_and_hash = base64.b64decode(user["password_hash"])
    if not password or not salt_and_hash:
        return not password and not salt_and_hash
    kind: str = user["hashing_algorithm"].removeprefix("rabbit_password_hashing_")
    return hashlib.new(kind, salt_and_hash[:4] + password.encode()).digest() == salt_and_hash[4:]

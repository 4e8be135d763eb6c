"""RabbitMQ: an installed server, and the server at a URL."""

import re
from collections.abc import Mapping
from dataclasses import asdict

from fluffle.base.sizes import MIB
from fluffle.broker import errors
from fluffle.broker.errors import OTHER_RELEASE, refuses_workers
from fluffle.broker.parts import MIN_PART_BYTES
from fluffle.doctor.finding import Finding
from fluffle.schemas import UserError
from fluffle.schemas.codec import MAX_BODY_BYTES, MAX_HEAD_BYTES

_IN_PARTS = "larger models are sent in parts, up to 1 GB"
_LARGER = (
    "to increase it, set max_message_size in rabbitmq.conf (example: broker/admin/rabbitmq.conf)"
)
#: The remedy for errors whose text has none. A base class comes after its subclasses.
_ADVICE: Mapping[type[UserError], str] = {
    errors.WrongPassword: (
        "use the --password-file that `fluffle broker users` has made (guest works only on the "
        "broker's own machine). If every user is refused, the broker may have lost its data: run "
        "`fluffle broker users` again"
    ),
    errors.NoVirtualHost: "rabbitmqctl list_vhosts shows the names; in a URL, write / as %2F",
    errors.PublishersBlocked: (
        "give the broker more memory or disk space. `rabbitmqctl status` shows whether memory or "
        "disk space is missing. Workers and aggregators wait until the broker accepts messages "
        "again"
    ),
    errors.InvalidUrl: "if the password has special characters, put the URL in quotes",
    errors.BrokerUnreachable: (
        "check that the server runs and that port 5672 (amqps: 5671) is open. `fluffle run` works "
        "without a server"
    ),
}


def find_server() -> Finding:
    """Returns whether ``--broker local`` can start a RabbitMQ server on this machine."""
    from fluffle.broker.admin.private_server import find_server as look

    try:
        scripts = look()
    except UserError as error:
        what, _, how = str(error).partition(": ")
        found = f"{what}; `fluffle run` does not need a server"
        get = how.partition(", or give")[0]
        return Finding("rabbitmq", "lack", found, get, {"scripts": None, "version": None})
    script = (scripts / "rabbitmq-server").resolve()  # Homebrew: …/rabbitmq/4.0.5/sbin/…
    paths = [str(script), *map(str, scripts.parent.glob("lib/rabbitmq_server-*"))]
    matches = (re.search(r"rabbitmq(?:_server-|/)(\d[\w.]*)", path) for path in paths)
    version = next((match[1] for match in matches if match), None)
    found = f"server {version or 'of unknown version'} in {scripts}; --broker local works"
    facts = {"scripts": str(scripts), "version": version}
    return Finding("rabbitmq", "ok", found, facts=facts)


def find_broker(url: str, federation: str, parameters: int = 0) -> Finding:
    """Returns the version, the user's rights and the limits of the broker at this URL.

    parameters: the number of float32 parameters that one message must hold.
    """
    if not url:
        text = "not checked, because no URL was given"
        return Finding("broker", "note", text, "fluffle doctor --broker amqp://…", {"url": False})
    from fluffle.broker.admin.probe import COMMON_LIMIT, probe
    from fluffle.broker.rabbitmq.amqp.error_messages import unsupported_streams

    try:
        size = parameters * 4 + MAX_HEAD_BYTES if parameters else 0
        seen = probe(url, federation, size)
    except UserError as error:
        facts = {"url": True, "reachable": False, "error": str(error)}
        get = next((advice for kind, advice in _ADVICE.items() if isinstance(error, kind)), "")
        return Finding("broker", "lack", str(error), get, facts)
    major = int(seen.version.split(".")[0]) if seen.version[:1].isdigit() else 0
    if seen.largest_message is not None:
        limit = f"messages up to {seen.largest_message / MIB:.3g} MiB"
    elif seen.takes_large:
        limit = f"messages over {COMMON_LIMIT // MIB} MiB are accepted"
    else:
        limit = f"messages up to {16 if major >= 4 else 128} MiB by default"
    can = [role for role, may in (("train", seen.may_train), ("lead", seen.may_lead)) if may]
    roles = f"may {' and '.join(can)}" if can else "has no rights to train or to lead"
    if not seen.federation:
        state = f"no aggregator has used the federation {federation} yet"
        if not can:
            state += ", or this user has no right to see it"
    elif seen.waiting is None:
        state = f"this user has no right to see how many updates wait in {federation}.updates"
    else:
        state = f"{seen.waiting} updates wait in {federation}.updates"
    found = f"RabbitMQ {seen.version} at {seen.where}: user {seen.user} {roles}; {limit}; {state}"
    facts = {"url": True, "reachable": True, **asdict(seen)}
    if warning := unsupported_streams(seen.where):
        return Finding("broker", "lack", found, warning, facts)
    if refusal := refuses_workers(seen.version):
        found = f"{found}; {refusal}"
        return Finding("broker", "lack", found, OTHER_RELEASE, facts)
    if not (seen.may_train or seen.may_lead):
        get = "run the rabbitmqctl commands that `fluffle broker users` prints"
        return Finding("broker", "lack", found, get, facts)
    if size:
        needs = f"a model of {parameters:,} parameters needs {size / MIB:.3g} MiB"
        too_small = seen.largest_message is not None and seen.largest_message < MIN_PART_BYTES
        if size > MAX_BODY_BYTES or (seen.takes_asked is False and too_small):
            most = "at most 1 GB can be sent: send fewer weights, with the table [weights]"
            get = _LARGER if too_small else most
            return Finding("broker", "lack", f"{found}; {needs}, which is too much", get, facts)
        fits = {
            True: "and fits",
            False: "and is sent in parts",
            None: "but the test could not find out whether the broker accepts this as one message",
        }[seen.takes_asked]
        return Finding("broker", "ok", f"{found}; {needs} {fits}", facts=facts)
    small = seen.largest_message is not None and seen.largest_message <= COMMON_LIMIT
    return Finding("broker", "ok", found, _IN_PARTS if small else "", facts)


def find_settings(url: str, federation: str, api: str) -> Finding:
    """Returns whether the broker has settings that are dangerous for a federation."""
    if not url:
        facts = {"seen": False, "dangers": []}
        return Finding("settings", "note", "not checked, because no URL was given", facts=facts)
    from fluffle.broker.admin.management_api import Management
    from fluffle.broker.admin.unsafe_settings import api_of, find_unsafe_settings
    from fluffle.broker.rabbitmq.amqp.broker_url import (
        authority_of,
        parameters_of,
        split_cluster_url,
    )

    try:
        vhost = parameters_of(split_cluster_url(url)[0]).virtual_host
        management = Management(api or api_of(url), ca=authority_of(url))
        found = find_unsafe_settings(management, federation, vhost)
    except UserError as error:
        facts = {"seen": False, "error": str(error), "dangers": []}
        how = (
            "this check needs a user with the tag monitoring. If the management API does not have "
            "its default address, add --api http://USER:PASSWORD@HOST:15672"
        )
        if isinstance(error, (errors.CertificateRefused, errors.InvalidUrl)):
            how = ""  # the text has the remedy
        text = f"cannot check feature flags, policies and replicas: {error}"
        return Finding("settings", "note", text, how, facts)
    facts = {"seen": True, "dangers": found}
    text = "\n".join(found) or "feature flags, policies and queues on the broker are correct"
    return Finding("settings", "lack" if found else "ok", text, facts=facts)

"""Letters between the organiser and the sites, with the rights that each of them gets."""

from contextlib import closing
from dataclasses import astuple, replace
from typing import ClassVar

import pytest

from fluffle.broker import AccessRefused, Envelope
from fluffle.broker.admin.organiser_letters import (
    letters_from_sites,
    letters_to_sites,
    send_to_sites,
)
from fluffle.broker.admin.permissions import Rights, aggregator_rights, site_rights
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.topology import Topology
from fluffle.schemas import UserError
from fluffle.schemas.study.letters import MAX_LETTER_BYTES, Letter
from tests.integration.processes import PATIENCE_S, wait_until
from tests.node import Node

pytestmark = pytest.mark.rabbitmq


class Note(Letter):
    kind: ClassVar[str] = "note"

    text: str


def url_of(node: Node, user: str, rights: Rights) -> str:
    """Make a user."""
    node.ctl("add_user", user, "word")
    node.ctl("set_permissions", "-p", "/", user, *astuple(rights))
    return f"amqp://{user}:word@127.0.0.1:{node.tcp_port}/%2F"


def test_letters_wait_for_their_readers_and_name_their_senders(
    rabbitmq: Node, federation: str
) -> None:
    # Given letters that were sent before any site or aggregator had connected
    names, site = Topology(federation), f"site-{federation}"
    centre = url_of(rabbitmq, f"centre-{federation}", aggregator_rights(names))
    sent = [Note(text="first"), Note(text="second")]
    for note in sent:
        send_to_sites(centre, federation, note)
    assert letters_to_sites(centre, federation, Note) == sent
    assert letters_from_sites(centre, federation, Note) == {}
    # When a site comes, then it gets them in their order
    url = url_of(rabbitmq, site, site_rights(names, site))
    with closing(RabbitMQBroker(url, federation).worker(site, 0)) as port:
        letterbox = port.letterbox()
        got: list[Envelope] = []
        wait_until(lambda: got.extend(filter(None, [letterbox.receive()])) or len(got) == 2)
        assert [Note.of(envelope) for envelope in got] == sent
        # And of its answers, the newest valid one is read, under its name
        letterbox.send(Envelope(b"{" * 100_000, Note.kind), lambda: True)
        letterbox.send(Envelope(b" " * (MAX_LETTER_BYTES + 1), Note.kind), lambda: True)
        answer = Note(text="yes")
        for note in (Note(text="no"), answer):
            letterbox.send(Envelope.of_letter(note), lambda: True)
        found = letters_from_sites(
            centre,
            federation,
            Note,
            wait_s=PATIENCE_S,
            enough=lambda so_far: answer in so_far.values(),
        )
    assert found == {site: answer}
    # And a site neither writes in the organiser's name nor reads the answers of others
    with pytest.raises(AccessRefused, match="Connect as the aggregator's user"):
        send_to_sites(url, federation, answer)
    with pytest.raises(AccessRefused):
        letters_from_sites(url, federation, Note)


def test_a_site_whose_user_may_not_read_letters_goes_on(
    rabbitmq: Node, federation: str, said: list[str]
) -> None:
    site = f"site-{federation}"
    rights = site_rights(Topology(federation), site)
    url = url_of(rabbitmq, site, replace(rights, read=rights.read.replace("|to-sites", "")))
    with closing(RabbitMQBroker(url, federation).worker(site, 0)) as port:
        letterbox = port.letterbox()
        wait_until(lambda: any("runs fluffle site invite again" in line for line in said))
        assert letterbox.receive() is None
        assert port.wait_model(None, 0.0) is None  # it would raise what ends a port


@pytest.mark.slow
def test_a_letter_that_is_too_large_is_not_sent() -> None:
    with pytest.raises(UserError, match="the note has"):
        Note(text="x" * MAX_LETTER_BYTES).body()

"""OAuth 2 tokens as passwords: renewed under live connections, refused, never renewed."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from fluffle.broker import AccessRefused, Envelope
from fluffle.broker.rabbitmq.amqp.broker_url import add_url_parameters, parameters_of
from fluffle.broker.rabbitmq.amqp.oauth_token import token_of
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.broker.transport import AggregatorPort
from fluffle.schemas import UserError
from tests.broker.conftest import PATIENCE_S, Ports
from tests.broker.tokens import Issuer, TokenNode, all_along

pytestmark = pytest.mark.slow

SITE = "hospital-7"


@pytest.fixture(scope="module")
def issuer() -> Issuer:
    return Issuer()


@pytest.fixture(scope="module")
def node(issuer: Issuer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[TokenNode]:
    with TokenNode(issuer, tmp_path_factory.mktemp("issuer") / "key.pem") as node:
        yield node


class Place:
    """A site's token in its file, and whom it sends to."""

    def __init__(self, node: TokenNode, issuer: Issuer, federation: str, file: Path) -> None:
        self._node, self._issuer, self._federation, self._file = node, issuer, federation, file

    def renew(self, life_s: float, of: Issuer | None = None) -> None:
        issuer = of or self._issuer
        issuer.renew(self._file, issuer.token(SITE, life_s, self.scopes))

    @property
    def scopes(self) -> list[str]:
        """As the module ``oauth_token`` has them."""
        mine, shared = f"{self._federation}.worker.{SITE}.*", ("latest-model", "global-model")
        return [
            *(f"{right}:%2F/{mine}" for right in ("configure", "write", "read")),
            f"write:%2F/{self._federation}.submit",
            *(f"read:%2F/{self._federation}.{name}" for name in shared),
        ]

    def broker(self) -> RabbitMQBroker:
        url = add_url_parameters(self._node.url_of(SITE), password=self._file)
        return RabbitMQBroker(url, self._federation)

    def connections(self) -> set[str]:
        """Of the site, as the server knows them; closed ones are listed for a moment."""
        told = self._node.ctl("list_connections", "user", "pid", "state").split("\n")
        rows = [line.split() for line in told]
        return {row[1] for row in rows if row[:1] == [SITE] and row[-1] == "running"}


@pytest.fixture
def place(node: TokenNode, issuer: Issuer, federation: str, tmp_path: Path) -> Place:
    return Place(node, issuer, federation, tmp_path / "token")


@pytest.fixture
def leader(node: TokenNode, federation: str, ports: Ports) -> AggregatorPort:
    """With the password of the server's own user."""
    leader = ports.leader(RabbitMQBroker(node.url, federation))
    leader.consume(8)
    return leader


def arrived(leader: AggregatorPort, count: int) -> list[tuple[str, str | None]]:
    """The next ids, and whose they are."""
    found = []
    for _ in range(count):
        delivery = leader.receive(PATIENCE_S)
        assert delivery is not None, found
        leader.ack([delivery])
        found.append((delivery.envelope.message_id, delivery.envelope.user_id))
    return found


def update(name: str) -> Envelope:
    return Envelope(b"hello", "client-update", name)


def test_what_a_token_says_is_read_and_anything_else_is_a_password(issuer: Issuer) -> None:
    token = token_of(issuer.token(SITE, 60))
    assert token is not None
    assert (token.claims["sub"], token.expiry_error) == (SITE, "")
    late = token_of(issuer.token(SITE, -60))
    assert late is not None
    assert "its token expired at 20" in late.expiry_error
    for word in ("", "word", "a.b.c", "..", "1.2.3", "s3cret.with.dots", "bnVsbA.bnVsbA.x", None):
        assert token_of(word) is None


@pytest.mark.parametrize(
    ("claims", "says"),
    [
        ({"sub": "another"}, "a token for sub 'another'"),
        ({"sub": "f00", "client_id": "b4r"}, "a token for sub 'f00' and client_id 'b4r'"),
        ({}, "a token for no user"),
    ],
)
def test_a_token_of_another_name_than_the_url_has_is_refused_in_one_line(
    issuer: Issuer, tmp_path: Path, claims: dict[str, object], says: str
) -> None:
    # Given a token in a file
    file = tmp_path / "token"
    issuer.renew(file, issuer.token(None, 60, **claims))
    # When it is for somebody else, then it is said, without the token
    with pytest.raises(UserError, match=says) as refused:
        parameters_of(add_url_parameters(f"amqp://{SITE}@host/%2F", password=file))
    assert file.read_text() not in str(refused.value)


def test_a_token_of_which_any_claim_has_our_name_is_for_the_broker_to_judge(
    issuer: Issuer, tmp_path: Path
) -> None:
    file = tmp_path / "token"
    for claims in ({"client_id": SITE}, {"sub": "f00", "azp": SITE}):
        issuer.renew(file, issuer.token(None, 60, **claims))
        url = add_url_parameters(f"amqp://{SITE}@host/%2F", password=file)
        assert parameters_of(url).credentials.username == SITE


@pytest.mark.rabbitmq
def test_a_token_that_is_renewed_in_time_interrupts_nothing(
    place: Place,
    leader: AggregatorPort,
    said: list[str],
    until: Callable[[Callable[[], bool]], None],
) -> None:
    # Given a site with a token of a few seconds that is renewed all along
    with (
        all_along(lambda: place.renew(6), 1.5),
        closing(place.broker().worker(SITE, 0)) as site,
    ):
        until(lambda: len(place.connections()) == 2)
        before = place.connections()
        # When it works for longer than three of them last, while every few seconds it asks for a
        # right anew (its mailbox is bound again)
        over = time.monotonic() + 18
        sent = []
        while time.monotonic() < over:
            sent.append(f"u{len(sent)}")
            site.submit(update(sent[-1]))
            time.sleep(1.5)
        # Then all has come, in its name, over the connections that it had
        assert arrived(leader, len(sent)) == [(name, SITE) for name in sent]
        assert place.connections() == before
    assert [line for line in said if "lost" in line or "expired" in line] == []


@pytest.mark.nightly
@pytest.mark.rabbitmq
def test_a_token_that_nobody_renews_is_said_once_and_a_new_one_loses_nothing(
    place: Place,
    leader: AggregatorPort,
    said: list[str],
    until: Callable[[Callable[[], bool]], None],
) -> None:
    # Given a site whose token is not renewed
    place.renew(3)
    with closing(place.broker().worker(SITE, 0)) as site:
        site.submit(update("before"))
        # When its time is over, and the broker has noticed
        until(lambda: any("was not renewed" in line for line in said))
        until(lambda: len(place.connections()) < 2)
        time.sleep(3)
        # Then that is said once, for both connections
        assert len([line for line in said if "was not renewed" in line]) == 1
        assert not any("a permission that Fluffle needs" in line for line in said)
        # And with another token it goes on
        place.renew(60)
        site.submit(update("after"))
    assert arrived(leader, 2) == [("before", SITE), ("after", SITE)]


@pytest.mark.rabbitmq
def test_a_new_token_that_the_broker_refuses_is_said_and_the_next_one_is_taken(
    place: Place,
    leader: AggregatorPort,
    said: list[str],
    until: Callable[[Callable[[], bool]], None],
) -> None:
    # Given a site at work
    place.renew(60)
    with closing(place.broker().worker(SITE, 0)) as site:
        site.submit(update("before"))
        # When its file gets a token that somebody else has signed
        place.renew(60, of=Issuer())
        # Then its connections end, and why is said once
        until(lambda: any("refused the token of the user" in line for line in said))
        # And a good one is taken
        place.renew(60)
        site.submit(update("after"))
    assert len([line for line in said if "refused the token of the user" in line]) == 1
    assert arrived(leader, 2) == [("before", SITE), ("after", SITE)]


@pytest.mark.rabbitmq
def test_a_site_whose_token_has_expired_before_it_starts_is_told_so(place: Place) -> None:
    place.renew(-60)
    with pytest.raises(AccessRefused, match=r"its token expired at .*was not renewed"):
        place.broker().worker(SITE, 0)


@pytest.mark.rabbitmq
def test_whom_the_broker_knows_by_another_claim_is_told_both_names(
    node: TokenNode, issuer: Issuer, federation: str, leader: AggregatorPort, tmp_path: Path
) -> None:
    # Given a token with two names: 3.10 goes by client_id, 3.12 and later by sub
    first = node.ctl("version").startswith("3.10.")
    ours, theirs = ("sub", "client_id") if first else ("client_id", "sub")
    file = tmp_path / "token"
    issuer.renew(file, issuer.token(None, 60, **{ours: SITE, theirs: "f00-b4r"}))
    url = add_url_parameters(node.url_of(SITE), password=file)
    # When a site comes by the other one, then its first message says both names
    with (
        closing(RabbitMQBroker(url, federation).worker(SITE, 0)) as site,
        pytest.raises(AccessRefused, match="'hospital-7' but authenticated user was 'f00-b4r'"),
    ):
        site.submit(update("u1"))

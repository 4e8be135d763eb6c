"""A site hears the leader's replies, with the rights that each of them has anyway."""

from contextlib import closing

import pytest

from fluffle.broker import Envelope
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.schemas import RunStamp
from fluffle.schemas.messages import Rejection
from tests.broker.conftest import PATIENCE_S
from tests.broker.users import api as api
from tests.broker.users import printed, url_of

RUN = RunStamp(run_id="r", run_started=1, epoch=1)


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_a_site_that_has_started_first_hears_only_its_own_rejections(
    server, api, federation, tmp_path, until
):
    sites = ("--site", "north", "--site", "south")
    printed("users", str(tmp_path), "--no-pool", "--federation", federation, *sites, "--api", api)

    def broker(user):
        return RabbitMQBroker(url_of(server, tmp_path, user), federation)

    heard = {"north": [], "south": []}
    with (
        closing(broker("north").worker("north", 0)) as north,
        closing(broker("south").worker("south", 0)) as south,
        closing(broker("aggregator").aggregator()) as leader,
    ):
        north.hear_rejections(heard["north"].append)
        south.hear_rejections(heard["south"].append)
        assert leader.lead(PATIENCE_S)
        leader.consume(2)
        for port in (north, south):
            port.submit(Envelope(b"nonsense"))
            sent = leader.receive(PATIENCE_S).envelope
            why = Rejection(run=RUN, reason="undecodable", detail=sent.user_id, harmless=False)
            leader.reply(sent.reply_to, Envelope.of(why))
        until(lambda: all(heard.values()))
    assert [[one.detail for one in told] for told in heard.values()] == [["north"], ["south"]]

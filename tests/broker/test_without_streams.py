"""A broker without streams is named before a run."""

from pika.exceptions import ConnectionClosedByBroker

from fluffle.broker.rabbitmq.amqp.error_messages import queue_type_error, unsupported_streams


def test_a_disabled_feature_flag_is_named() -> None:
    # The answer of RabbitMQ 3.10.8. Later releases cannot start without the flag.
    reply = (
        "INTERNAL_ERROR - Cannot declare a queue 'queue 'fluffle.status' in vhost '/'' of type "
        "'rabbit_stream_queue' on node 'a@localhost': the corresponding feature flag is disabled"
    )
    error = queue_type_error(ConnectionClosedByBroker(541, reply), "here")
    assert "enable_feature_flag stream_queue" in str(error)
    assert queue_type_error(ConnectionClosedByBroker(541, "INTERNAL_ERROR"), "here") is None


def test_amazon_mq_is_told_from_an_own_server_at_amazon() -> None:
    assert unsupported_streams("b-1.mq.eu-west-1.amazonaws.com:5671")
    assert unsupported_streams("b-1.mq.eu-west-1.on.aws:5671")
    assert not unsupported_streams("ec2-1.eu-west-1.compute.amazonaws.com:5671")

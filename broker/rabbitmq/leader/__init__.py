"""What only the leading aggregator does on RabbitMQ, and its election."""

# Changes of compose.yaml for the tests: a port for AMQP, and the test's own .env and ./runs.
services:
  rabbitmq:
    ports:
      - 127.0.0.1:${AMQP_PORT}:5672
  aggregator:
    env_file: !override
      - ${SETTINGS}
    volumes: &runs
      - ${RUNS}:/fluffle/runs
  tools:
    volumes: *runs
  dashboard:
    volumes:
      - ${RUNS}:/fluffle/runs:ro

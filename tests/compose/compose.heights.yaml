# Gives the services the task of experiment.toml.
services:
  worker: &trainer
    environment:
      FLUFFLE_TASK: /fluffle/tests/compose
    volumes: &task
      - ./tests/compose/heights.py:/fluffle/tests/compose/heights.py:ro
  evaluator: *trainer
  aggregator:
    volumes: *task

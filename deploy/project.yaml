# What PROJECT=FOLDER adds to the services of compose.yaml, which extend these. Compose has no conditions,
# so each entry has a twin for runs without one. Paths begin in this file's folder.

x-built: &built
  pull_policy: build # at every start, so that the image has the present packages. Docker's cache makes it quick

x-local: &local
  pull_policy: never # a missing image is built. One of this name on Docker Hub would not be ours

x-folder: &folder
  type: bind
  source: ../${PROJECT:-}
  target: /fluffle/${PROJECT:-}
  read_only: true
  bind:
    create_host_path: false

services:
  trainer: *local
  trainer-of-project:
    <<: *built
    build:
      args:
        PROJECT: ${PROJECT:-}
    environment:
      FLUFFLE_TASK: /fluffle/${PROJECT:-}
      HF_HOME: /data/huggingface # one download for all workers
    volumes: [*folder]

  aggregator: *local
  aggregator-of-project:
    <<: *built
    build:
      target: aggregator
      args:
        PROJECT: ${PROJECT:-}
    volumes: [*folder]

  other: *local
  other-of-project:
    <<: *built
    build:
      target: aggregator

# Federated learning on RabbitMQ, on one machine:
#
#   docker compose up                                     one worker
#   docker compose up --scale worker=10                   ten
#   EXPERIMENT=experiments/seed.toml docker compose up    another experiment
#   PROJECT=my-project docker compose up                  your own project, with its packages
#   docker compose up --exit-code-from aggregator         stops when the experiment ends
#   docker compose --profile monitoring up                also starts Grafana on http://127.0.0.1:3000
#
# Workers train on the CPU. For NVIDIA GPUs, write COMPOSE_FILE=compose.yaml:compose.gpu.yaml into .env.
# With compose.centre.yaml, sites on other machines can join. For rented machines, see docs/hosts.md.
#
# Runs are saved in ./runs. `.env.example` lists all settings. Needs Docker Compose 2.24 or newer.

name: fluffle

x-fluffle: &fluffle
  build: &build
    context: .
    args:
      PROJECT: ${PROJECT:-}
      TENSORFLOW: ${TENSORFLOW:-cpu}
      PYTHON_IMAGE: ${PYTHON_IMAGE:-python:3.14-slim-bookworm}
      PIP_INDEX_URL:
  pull_policy: build # at every start, so that no old code runs. Docker's cache makes it quick
  entrypoint: python -P -m fluffle.commands.container
  user: ${UID:-0}:${GID:-1000} # root at once becomes the owner of ./runs
  init: true
  restart: on-failure:5 # not after `docker kill`, and not after a normal end
  stop_grace_period: 30s # a worker finishes its training and sends the update
  depends_on:
    rabbitmq: {condition: service_healthy}

x-environment: &environment
  FLUFFLE_PASSWORD_FILE: /password/password
  FLUFFLE_LOG_LEVEL: ${FLUFFLE_LOG_LEVEL:-info}
  FLUFFLE_LOG_FORMAT: ${FLUFFLE_LOG_FORMAT:-text} # json: one object per line
  FLUFFLE_TASK: ${PROJECT:+/fluffle/${PROJECT:-}}
  HF_HOME: /data/huggingface
  PIP_INDEX_URL: # some data sets come as packages

x-folders:
  - &project
    type: bind
    source: ./${PROJECT:-experiments}
    target: /fluffle/${PROJECT:-experiments}
    read_only: true
    bind: {create_host_path: false} # Docker would create a folder that belongs to root
  - &runs
    type: bind
    source: ./runs
    target: /fluffle/runs
    bind: {create_host_path: false}

services:
  # Takes the global model from a fanout exchange, trains a client, and sends its update to a work queue.
  worker:
    <<: *fluffle
    image: fluffle${PROJECT:+-project-worker}:${TENSORFLOW:-cpu}
    scale: ${WORKERS:-1} # the next `up` forgets the number from `--scale`
    # With --stay, the aggregator ends first, as `up --exit-code-from aggregator` needs.
    command: >-
      worker --stay --slots ${SLOTS:-1} --metrics-port 9464 --metrics-address 0.0.0.0
      --connect-timeout inf
    user: ${UID:-1000}:${GID:-1000}
    environment:
      <<: *environment
      FLUFFLE_BROKER: amqp://worker@rabbitmq/%2F
      FLUFFLE_SIMULATE_DEVICES: ${FLUFFLE_SIMULATE_DEVICES:-1} # 0: ignore [devices]
    volumes: [worker-password:/password:ro, data:/data, *project]
    mem_limit: ${WORKER_MEMORY:-0} # 0: no limit
    cgroup: host # to see a limit around all containers, which decides how many workers stand by

  # Makes the next model at a quorum or a timeout, and saves the last one. `up` resumes its run.
  aggregator:
    <<: *fluffle
    image: &aggregator-image fluffle${PROJECT:+-project}-aggregator:${TENSORFLOW:-cpu}
    build: &aggregator-build {<<: *build, target: full-aggregator}
    restart: ${AGGREGATOR_RESTART:-no} # a restart would hide an error from --exit-code-from
    command:
      - aggregator
      - &experiment ${EXPERIMENT:-${PROJECT:-experiments/mnist.toml}${PROJECT:+/experiment.toml}}
      - --out=runs/${RUN:-${EXPERIMENT:-${PROJECT:-experiments/mnist.toml}${PROJECT:+/experiment.toml}}}
      - --metrics-port=9464 # only for the containers of this project
      - --metrics-address=0.0.0.0
      - --connect-timeout=inf
    env_file: # for settings such as FLUFFLE_AGGREGATION__QUORUM=5
      - {path: .env, required: false}
    environment:
      <<: *environment
      FLUFFLE_BROKER: amqp://aggregator@rabbitmq/%2F
      FLUFFLE_COMMAND: ${PROJECT:+env "PROJECT=${PROJECT:-}" }docker compose run --rm tools # for the summary
      ADMIN_PASSWORD: "" # .env may contain passwords, which the aggregator must not see
      AGGREGATOR_PASSWORD: ""
      EVALUATOR_PASSWORD: ""
      ONLOOKER_PASSWORD: ""
      WORKER_PASSWORD: ""
    volumes:
      - aggregator-password:/password:ro
      - data:/data
      - *runs
      - *project
      - <<: *project
        source: *experiment
        target: /fluffle/${EXPERIMENT:-${PROJECT:-experiments/mnist.toml}${PROJECT:+/experiment.toml}}
    mem_limit: ${AGGREGATOR_MEMORY:-0}

  # Measures the models on held-out examples.
  evaluator:
    <<: *fluffle
    command: evaluator --stay --metrics-port 9464 --metrics-address 0.0.0.0 --connect-timeout inf
    user: ${UID:-1000}:${GID:-1000}
    environment:
      <<: *environment
      FLUFFLE_BROKER: amqp://evaluator@rabbitmq/%2F
    volumes: [evaluator-password:/password:ro, data:/data, *project]
    mem_limit: ${WORKER_MEMORY:-0}

  rabbitmq:
    image: ${RABBITMQ_IMAGE:-rabbitmq}:${RABBITMQ_TAG:-4-management}
    hostname: rabbitmq # part of the node's name, and so of the path of its data
    # RabbitMQ gets a copy of its settings, because its user may be unable to read the files of a clone.
    # They do not come as `configs`, which podman-compose ignores.
    command:
      - sh
      - -ec
      - |
        install -D --mode 644 /20-fluffle.conf /etc/rabbitmq/conf.d/20-fluffle.conf
        echo 'load_definitions = /definitions/definitions.json' > /etc/rabbitmq/conf.d/30-compose.conf
        exec docker-entrypoint.sh rabbitmq-server
    init: true
    restart: on-failure:5
    attach: false # `docker compose logs rabbitmq` shows its messages
    stop_grace_period: 60s
    environment: # 4.3 reads this for quorum queues; see rabbitmq.conf
      RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS: -rabbit quorum_wal_max_size_bytes 64000000
    depends_on: &after-passwords
      passwords: {condition: service_completed_successfully}
    ports:
      - 127.0.0.1:${UI_PORT:-15672}:15672 # both are open only to this machine
      - 127.0.0.1:${AMQP_PORT:-}:5672 # for `fluffle worker --hosts`. By default, any free port
    volumes:
      - broker:/var/lib/rabbitmq
      - definitions:/definitions:ro
      - admin-password:/passwords/admin:ro # for people who use the UI
      - worker-password:/passwords/worker:ro # for people who add hosts
      - ./broker/admin/rabbitmq.conf:/20-fluffle.conf:ro
    # This port opens when the users exist. rabbitmq-diagnostics takes too long on a busy machine.
    healthcheck:
      test: [CMD, bash, -c, ": < /dev/tcp/localhost/5672"]
      interval: 10s
      timeout: 30s
      retries: 12
      start_period: 30s

  # Writes RabbitMQ's users, each with only the rights of its role. At the first start, it generates the
  # passwords that .env does not have.
  passwords:
    <<: *fluffle
    build: {<<: *build, target: aggregator}
    command: broker definitions /definitions/definitions.json /passwords --admin --onlooker
    user: root # new volumes belong to root
    depends_on: {}
    restart: "no"
    attach: false # it ends first, and `up --exit-code-from` would wait for its output for ever
    environment:
      ADMIN_PASSWORD: ${ADMIN_PASSWORD:-}
      AGGREGATOR_PASSWORD: ${AGGREGATOR_PASSWORD:-}
      EVALUATOR_PASSWORD: ${EVALUATOR_PASSWORD:-}
      ONLOOKER_PASSWORD: ${ONLOOKER_PASSWORD:-}
      WORKER_PASSWORD: ${WORKER_PASSWORD:-}
    volumes:
      - definitions:/definitions
      - admin-password:/passwords/admin
      - aggregator-password:/passwords/aggregator
      - evaluator-password:/passwords/evaluator
      - onlooker-password:/passwords/onlooker
      - worker-password:/passwords/worker
    network_mode: none

  # The live page of the runs. On the broker, it can neither read models or updates nor change anything.
  dashboard:
    <<: *fluffle
    build: {<<: *build, target: aggregator}
    command: watch runs --address 0.0.0.0
    depends_on: *after-passwords
    environment:
      FLUFFLE_BROKER: amqp://onlooker@rabbitmq/%2F
      FLUFFLE_PASSWORD_FILE: /password/password
      ADDRESSES: |
        The live page:  http://127.0.0.1:${DASHBOARD_PORT:-8080}
        RabbitMQ's UI:  http://127.0.0.1:${UI_PORT:-15672}, user admin
        Its password:   docker compose exec rabbitmq cat /passwords/admin/password
    ports:
      - 127.0.0.1:${DASHBOARD_PORT:-8080}:8080
    volumes: [onlooker-password:/password:ro, {<<: *runs, read_only: true}]
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    cap_add: [SETUID, SETGID, KILL] # to become the owner of ./runs, and to pass signals on to it

  # For commands that read a run: `docker compose run --rm tools report runs/…`.
  tools:
    <<: *fluffle
    image: *aggregator-image
    build: *aggregator-build
    pull_policy: never # the image of the last `up`, because a build would print into the command's output
    profiles: [tools]
    command: --help
    depends_on: {}
    restart: "no"
    environment: {<<: *environment, FLUFFLE_PASSWORD_FILE: ""}
    volumes: [data:/data, *runs, *project]
    mem_limit: ${TOOLS_MEMORY:-0}

  # `docker compose --profile monitoring up`: see docs/monitoring.md.
  prometheus:
    image: prom/prometheus:${PROMETHEUS_TAG:-v3.5.0}
    profiles: [monitoring]
    restart: on-failure:5
    mem_limit: 512m
    ports:
      - 127.0.0.1:${PROMETHEUS_PORT:-9090}:9090
    volumes:
      - ./monitoring/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./monitoring/alerts.yml:/etc/prometheus/alerts.yml:ro
      - metrics:/prometheus

  grafana:
    image: grafana/grafana:${GRAFANA_TAG:-12.4.15}
    profiles: [monitoring]
    restart: on-failure:5
    depends_on: *after-passwords
    mem_limit: 512m
    ports:
      - 127.0.0.1:${GRAFANA_PORT:-3000}:3000
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true" # all users of this machine may look
      GF_SECURITY_ADMIN_PASSWORD__FILE: /password/password
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/fluffle/dashboards/fluffle.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    volumes:
      - admin-password:/password:ro
      - ./monitoring/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./monitoring/grafana/dashboards:/etc/fluffle/dashboards:ro

volumes:
  definitions: # RabbitMQ's users and rights
  admin-password:
  aggregator-password:
  evaluator-password:
  onlooker-password:
  worker-password:
  broker: # queues and their messages
  data: # data sets, downloaded once, and the files through which workers share the machine
  metrics: # Prometheus's measurements

# Makes compose.yaml the centre of a federation: sites join over TLS, services start again after a
# failure or a reboot, and logs are rotated. docs/organiser.md has the steps. In .env:
#
#   COMPOSE_FILE=compose.yaml:compose.centre.yaml
#   STUDY=readmission          a folder with experiment.toml and the task's files
#   PROJECT=${STUDY}           installs the packages in its requirements.txt
#   CENTRE_ADDRESS=0.0.0.0     without this line, only this machine can connect
#
# The folder ./centre must contain the broker's certificate and key: broker.pem and broker.key.

x-lasting: &lasting
  restart: unless-stopped
  logging:
    driver: json-file
    options:
      max-size: 20m
      max-file: "5"

x-study: &study
  type: bind
  source: ${STUDY:?write STUDY=FOLDER into .env, the folder with experiment.toml and the task's files}
  target: /study
  read_only: true
  bind: &must-exist # otherwise Docker would create a folder that belongs to root
    create_host_path: false

x-task: &task
  FLUFFLE_TASK: /study

services:
  rabbitmq:
    <<: *lasting
    # Only its owner may read the key, and RabbitMQ runs as another user. So it gets a copy, in memory.
    command:
      - sh
      - -ec
      - |
        install --owner rabbitmq --mode 400 /centre/broker.pem /centre/broker.key /tls
        install -D --mode 644 /20-fluffle.conf /etc/rabbitmq/conf.d/20-fluffle.conf
        cat > /etc/rabbitmq/conf.d/30-compose.conf << END
        load_definitions = /definitions/definitions.json
        listeners.ssl.default = 5671
        ssl_options.certfile = /tls/broker.pem
        ssl_options.keyfile = /tls/broker.key
        ssl_options.verify = verify_none
        ssl_options.fail_if_no_peer_cert = false
        ssl_options.versions.1 = tlsv1.3
        ssl_options.versions.2 = tlsv1.2
        END
        exec docker-entrypoint.sh rabbitmq-server
    tmpfs: ["/tls:mode=755"]
    ports: # 5672, without TLS, stays open to this machine only
      - ${CENTRE_ADDRESS:-127.0.0.1}:${CENTRE_PORT:-5671}:5671
    volumes:
      - type: bind
        source: ${CENTRE_FOLDER:-centre}/broker.pem
        target: /centre/broker.pem
        read_only: true
        bind: *must-exist
      - type: bind
        source: ${CENTRE_FOLDER:-centre}/broker.key
        target: /centre/broker.key
        read_only: true
        bind: *must-exist

  aggregator:
    <<: *lasting
    restart: ${AGGREGATOR_RESTART:-unless-stopped}
    command:
      - aggregator
      - /study/experiment.toml
      - --out=runs/${RUN:-${STUDY:-}}
      - --stay # otherwise Docker would start a finished run again and again
      - --metrics-port=9464
      - --metrics-address=0.0.0.0
      - --connect-timeout=inf
    environment:
      FLUFFLE_COMMAND: "" # some commands are for the service organiser, and others for tools
    volumes: [*study]

  evaluator:
    <<: *lasting
    environment: *task
    volumes: [*study]

  worker:
    <<: *lasting
    scale: ${WORKERS:-0} # the sites train
    environment: *task
    volumes: [*study]

  tools:
    environment: *task
    volumes: [*study]

  # For the organiser's commands: `docker compose run --rm organiser site invite …`. It has the
  # aggregator's user and settings, may create users, and works in ./centre.
  organiser:
    extends:
      file: compose.yaml
      service: aggregator
    pull_policy: never # as for the service tools
    profiles: [tools]
    restart: "no"
    command: --help
    working_dir: /centre
    environment:
      FLUFFLE_COMMAND: ""
      FLUFFLE_API: http://admin@rabbitmq:15672
      FLUFFLE_API_PASSWORD_FILE: /admin/password
    volumes:
      - admin-password:/admin:ro
      - *study
      - type: bind
        source: ${CENTRE_FOLDER:-centre}
        target: /centre
        bind: *must-exist
    mem_limit: ${TOOLS_MEMORY:-0}

  dashboard: *lasting
  prometheus: *lasting
  grafana: *lasting

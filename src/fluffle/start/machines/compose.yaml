# The centre, and three machines that stand in for yours. The settings are in .env.

x-fluffle: &fluffle
  image: ${COMPOSE_PROJECT_NAME}-fluffle
  pull_policy: never # the service users builds it
  entrypoint: python -P -m fluffle.commands.container # becomes the owner of its folder
  user: root
  init: true
  restart: unless-stopped
  logging: &rotated {driver: json-file, options: {max-size: 20m, max-file: "5"}}
  depends_on:
    rabbitmq: {condition: service_healthy}

x-machine: &machine
  <<: *fluffle
  profiles: [demo]
  entrypoint: >-
    python -P -m fluffle.commands.container worker --task /my_task.py:MyTask --data rows.csv
    --state . --password-file password --tls-ca broker.pem --stay

x-task: &task ./my_task.py:/my_task.py:ro

services:
  north:
    <<: *machine
    command: --client-id north --broker amqps://north@rabbitmq/%2F
    volumes: [./machines/north:/fluffle, *task]

  south:
    <<: *machine
    command: --client-id south --broker amqps://south@rabbitmq/%2F
    volumes: [./machines/south:/fluffle, *task]

  west:
    <<: *machine
    command: --client-id west --broker amqps://west@rabbitmq/%2F
    volumes: [./machines/west:/fluffle, *task]

  aggregator:
    <<: *fluffle
    command: >-
      aggregator experiment.toml --out runs/${RUN} --stay --connect-timeout inf
      --broker amqps://aggregator@rabbitmq/%2F --password-file secrets/passwords/aggregator
      --tls-ca secrets/broker.pem
    volumes: [.:/fluffle]

  rabbitmq:
    image: rabbitmq:4-management
    hostname: rabbitmq # part of the path of its data
    # RabbitMQ runs as another user, who may not read the secrets. So it gets copies, in memory.
    command:
      - sh
      - -ec
      - |
        install --owner rabbitmq --mode 400 /project/secrets/broker.* /project/secrets/*.json /secrets
        install -D --mode 644 /project/rabbitmq.conf /etc/rabbitmq/conf.d/20-fluffle.conf
        exec docker-entrypoint.sh rabbitmq-server
    init: true
    restart: unless-stopped
    logging: *rotated
    attach: false
    depends_on:
      users: {condition: service_completed_successfully}
    ports: ["${CENTRE_ADDRESS}:${CENTRE_PORT}:5671"]
    volumes: [".:/project:ro", "broker:/var/lib/rabbitmq"]
    tmpfs: ["/secrets:mode=755"]
    healthcheck:
      test: [CMD, bash, -c, ": < /dev/tcp/localhost/5671"]
      interval: 5s
      retries: 60

  users:
    <<: *fluffle
    build:
      context: ${CLONE:?write the folder of Fluffle's clone into .env, as CLONE=…}
      args: {PROJECT: "${PROJECT:-}", PIP_INDEX_URL: }
    pull_policy: build
    entrypoint: python make_users.py
    environment: {CENTRE: "${CENTRE}"}
    volumes: [.:/fluffle]
    depends_on: {}
    restart: "no"
    attach: false

volumes:
  broker: # queues and their messages

name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1" # new versions of dependencies can break the tests

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  lint:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: requirements/*.txt
      - run: make lint
      - run: pipx run check-jsonschema --builtin-schema vendor.github-workflows .github/workflows/*.yml
      - run: pipx run build
      - run: pipx run twine check --strict dist/*

  test:
    name: Python ${{ matrix.python }}, RabbitMQ ${{ matrix.rabbitmq }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14"]
        rabbitmq: ["3.13.7", "4.1.4"]
    services:
      rabbitmq:
        image: rabbitmq:${{ matrix.rabbitmq }}-management
        ports: ["5679:5672"]
        options: >-
          --name fluffle-test-rabbitmq
          --health-cmd "rabbitmq-diagnostics -q check_port_connectivity"
          --health-interval 10s --health-timeout 30s --health-retries 12
    env:
      FLUFFLE_TEST_BROKER: amqp://guest:guest@127.0.0.1:5679/%2F
      FLUFFLE_NO_SKIPS: "1"
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: requirements/*.txt
      # Also install a server, because some tests start, stop and kill their own nodes.
      - run: >-
          sudo apt-get update && sudo apt-get install --yes --no-install-recommends
          rabbitmq-server strace chromium-browser chromium-chromedriver prometheus
          && sudo systemctl disable --now rabbitmq-server prometheus
      - run: make test test-thorough
      - if: github.event_name == 'schedule'
        run: make test-nightly

  extras:
    name: Flower, PyTorch, scikit-learn and the trackers
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    env:
      FLUFFLE_NO_SKIPS: "1"
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: >-
          sudo apt-get update && sudo apt-get install --yes --no-install-recommends rabbitmq-server
          && sudo systemctl disable --now rabbitmq-server
      - run: make test-extras

  arm:
    name: First command on ${{ matrix.machine }}
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        machine: [macos-15, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: make help
      - run: make run ARGS="--out runs/first"
      - run: .venv/bin/python -c "import fluffle; assert fluffle.load('runs/first').accuracy > 0.96"
      - run: make wheel
      - run: make test-fast TESTS="tests/schemas tests/aggregator tests/simulation"

  chaos:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: requirements/*.txt
      - run: make chaos N=4000
      - run: make fuzz SECONDS=60

  oldest:
    name: Oldest dependencies
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make test-oldest

  newest:
    name: Newest dependencies
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: make test-fast LOCKED=
      - run: make test LOCKED= TESTS=tests/worker

  compose:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        rabbitmq: ["3.13.7-management", "4.1.4-management"]
    env:
      RABBITMQ_TAG: ${{ matrix.rabbitmq }}
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Check that the images in deploy/images.env still exist
        run: |
          docker pull "$(sed -n 's/^PYTHON_IMAGE=//p' deploy/images.env)"
          env -u RABBITMQ_TAG docker compose --env-file deploy/images.env --profile monitoring pull --ignore-buildable
      - run: make test-compose

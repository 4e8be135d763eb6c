# This file only chooses machines. .ci/stages says what runs on them.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * *" # every night, with the parts of a release

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  linux:
    name: ${{ matrix.stages || 'All stages' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        stages: ["", newest, oldest chaos]
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # some tests run the previous release
      - uses: ./.github/stages
        with:
          stages: ${{ matrix.stages }}

  parts:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v7
      - id: list
        run: echo "names=$(.ci/run --parts | jq --raw-input . | jq --slurp --compact-output .)" >> "$GITHUB_OUTPUT"

  nightly:
    needs: parts
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.names) }}
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - uses: ./.github/stages
        with:
          stages: install ${{ matrix.part }}

  others:
    name: ${{ matrix.stages }} on ${{ matrix.machine }}
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - { machine: macos-15, stages: first }
          - { machine: ubuntu-24.04-arm, stages: first }
          - { machine: ubuntu-24.04, stages: publishing }
          - { machine: ubuntu-24.04, stages: compose, rabbitmq: 3.13.7-management }
    env:
      PYTHON: python
      RABBITMQ_TAG: ${{ matrix.rabbitmq }}
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: .ci/run ${{ matrix.stages }}

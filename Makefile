# `make help` lists all commands.
SHELL := /bin/bash
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
# EXTRA=gpu installs TensorFlow with CUDA.
EXTRA ?= cpu
# Install the exact versions in requirements/. LOCKED= installs the newest versions.
LOCKED ?= 1
ARGS ?=
TESTS ?= tests
SECONDS ?= 60
# The number of tests that run at the same time. Tests wait for half of their time, so four tests keep
# two cores busy. With 0, tests run one after the other.
PARALLEL ?= 4
# For the chaos tests: the number of faults, and a seed that repeats the same faults.
FAULTS ?= 100
SEED ?=
# For `make oracle`: the engine.
ENGINE ?= tensorflow
# For `make test-brokers`: versions of RabbitMQ, and test suites. Default: all.
VERSIONS ?=
SUITES ?=
# For `make bench`: folders in benchmarks/. docs/measured.md lists the others.
BENCHMARKS ?= stragglers fedbuff trainer simulation pipeline start standby load

# With this variable, each of the tests' thousand processes would compile all modules again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help run test test-all test-nightly test-fast test-oldest test-brokers test-pretrained test-compose chaos chaos-processes oracle lint fuzz fuzz-live format \
  bench bench-peers broker docs wheel images sbom lock clean

help: ## List all commands
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 14

run: $(VENV)/run.stamp ## Install Fluffle and train ten simulated clients (ARGS="--slots 2 …")
	@$(BIN)/fluffle run experiments/mnist.toml $(ARGS)

test: $(VENV)/dev.stamp ## Run the tests (TESTS=tests/broker: only these; PARALLEL=0: one after the other)
	@scripts/provide-chromium
	@environment=$$(scripts/provide-rabbitmq) && env $$environment TMPDIR=$$(scripts/quick-folder) \
	  $(BIN)/pytest -n $(PARALLEL) --dist worksteal $(TESTS) $(ARGS)

test-all: ## Run all tests that CI runs, including slower ones (pytest.mark.thorough)
	@$(MAKE) test ARGS="-m 'not (compose or cluster or nightly)' $(ARGS)"

test-nightly: ## Run the tests that take several minutes each (pytest.mark.nightly)
	@$(MAKE) test ARGS="-m nightly $(ARGS)"

test-fast: $(VENV)/dev.stamp ## Run the tests that need neither a server nor TensorFlow (two minutes)
	@$(BIN)/pytest -n $(PARALLEL) --fast $(TESTS) $(ARGS)

test-brokers: $(VENV)/dev.stamp ## Test with several versions of RabbitMQ (hours; VERSIONS="own 3.13 4.3" SUITES="broker … chaos")
	@environment=$$(scripts/provide-rabbitmq) && env $$environment VERSIONS="$(VERSIONS)" SUITES="$(SUITES)" \
	  FAULTS=$(FAULTS) SEED=$(SEED) ARGS="$(ARGS)" scripts/test-brokers

test-oldest: $(VENV)/dev.stamp ## Test with the oldest packages that pyproject.toml allows
	@scripts/test-oldest $(ARGS)

test-pretrained: $(VENV)/dev.stamp ## Fine-tune the pretrained models in examples/ (four minutes)
	@scripts/test-pretrained $(ARGS)

test-compose: $(VENV)/dev.stamp ## Build the image and test compose.yaml (six minutes; needs Docker)
	@$(BIN)/pytest -m compose tests/compose $(ARGS)

chaos: $(VENV)/dev.stamp ## Simulate runs with random faults (N=100000), or repeat one (SEED=17)
	@$(BIN)/python -m tests.chaos.model.explore $(if $(SEED),--seed $(SEED),--count $(or $(N),10000)) $(ARGS)

oracle: $(VENV)/dev.stamp ## Compare training with Keras's fit for random settings (N=2000 ENGINE=jax), or repeat one (SEED=17)
	@$(BIN)/python -m tests.worker.oracle.explore --engine $(ENGINE) \
	  $(if $(SEED),--seed $(SEED),--count $(or $(N),200)) $(ARGS)

chaos-processes: $(VENV)/dev.stamp ## Kill, pause and disconnect real processes on RabbitMQ (FAULTS=100 SEED=7)
	@environment=$$(scripts/provide-rabbitmq) && env $$environment FLUFFLE_CHAOS_FAULTS=$(FAULTS) \
	  FLUFFLE_CHAOS_SEED=$(or $(SEED),$$RANDOM) $(BIN)/pytest -s tests/chaos/processes -m rabbitmq $(ARGS)

lint: $(VENV)/dev.stamp ## Check style, types and imports
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy
	@$(BIN)/lint-imports

fuzz: $(VENV)/dev.stamp ## Send random messages to the decoder (SECONDS=600), and save new ones in tests/fuzz/corpus
	@scripts/fuzz $(BIN) $(SECONDS)

fuzz-live: $(VENV)/dev.stamp ## Send 10,000 harmful messages to a run on RabbitMQ (minutes)
	@FLUFFLE_HOSTILE=10000 $(BIN)/pytest -s tests/fuzz/test_live.py

format: $(VENV)/dev.stamp ## Format the code
	@$(BIN)/ruff check --fix-only -q . && $(BIN)/ruff format .

bench: $(VENV)/dev.stamp broker ## Measure README's figures, speed and memory (about an hour; BENCHMARKS=trainer: only this one)
	@for script in $(BENCHMARKS:%=benchmarks/%/measure.py); do echo "== $$script"; $(BIN)/python $$script || exit 1; done

bench-peers: $(VENV)/dev.stamp ## Compare Fluffle's simulation with other programs (a quarter of an hour; downloads 7 GB)
	@$(BIN)/python benchmarks/peers/measure.py $(ARGS)

broker: ## Install a RabbitMQ server for the tests if there is none
	@scripts/provide-rabbitmq

docs: $(VENV)/dev.stamp ## Build the documentation in site/ (ARGS=serve: show it while you write)
	@$(BIN)/mkdocs $(or $(ARGS),build --strict)

wheel: $(VENV)/run.stamp ## Build what sites install, in dist/: a wheel and the lists of its dependencies
	@rm -rf dist && mkdir dist && cp requirements/cpu.txt requirements/gpu.txt dist/
	@$(BIN)/pip wheel --quiet --no-deps --no-build-isolation --no-index --wheel-dir dist .
	@cd dist && sha256sum * > SHA256SUMS && cat SHA256SUMS

images: ## Build the images on fixed base images (PYTHON_IMAGE=… for another base)
	@. deploy/images.env && base=$(or $(PYTHON_IMAGE),$$PYTHON_IMAGE) && set -x \
	  && docker build --build-arg PYTHON_IMAGE=$$base --target aggregator --tag fluffle:aggregator . \
	  && docker build --build-arg PYTHON_IMAGE=$$base --tag fluffle:cpu .

sbom: $(VENV)/dev.stamp ## List the contents of each image, for scanners (dist/*.cdx.json, CycloneDX)
	@$(BIN)/python scripts/sbom

lock: $(VENV)/dev.stamp ## Update requirements/ from pyproject.toml (ARGS=--upgrade: to the newest packages)
	@scripts/lock $(ARGS)

clean: ## Delete everything that make has built, but not runs/
	rm -rf $(VENV) .venv-peers site dist src/*.egg-info *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis

comma := ,
# install EXTRAS FILES: installs this folder in editable mode, with the exact versions in FILES, or with
# the newest versions of EXTRAS.
PIP := $(BIN)/pip install --quiet --disable-pip-version-check
install = $(if $(LOCKED),$(PIP) --require-hashes $(2:%=-r requirements/%.txt) \
  && $(PIP) --no-deps --no-build-isolation --editable .,$(PIP) --upgrade --editable '.[$(1)]')

$(VENV)/run.stamp: pyproject.toml requirements/$(EXTRA).txt
	@$(PYTHON) -c 'import sys; sys.exit(not (3, 11) <= sys.version_info < (3, 15))' \
	  || { echo "Fluffle needs Python 3.11 to 3.14, for TensorFlow: make PYTHON=python3.14 …" >&2; exit 2; }
	@echo "installing into $(VENV) …"
	@$(PYTHON) -m venv $(VENV)
	@$(call install,$(EXTRA)$(comma)data$(comma)report$(comma)pandas,$(EXTRA) build)
	@touch $@

$(VENV)/dev.stamp: $(VENV)/run.stamp requirements/dev.txt
	@$(call install,$(EXTRA)$(comma)jax$(comma)data$(comma)report$(comma)privacy$(comma)secure$(comma)pandas$(comma)watch$(comma)docs$(comma)dev,$(EXTRA) build dev)
	@touch $@

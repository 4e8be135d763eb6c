# `make help` lists all commands.
SHELL := /bin/bash
# The Python for .venv. Default: python3, or python3.14 if python3 is another version.
PYTHON ?=
VENV := .venv
BIN := $(VENV)/bin
# EXTRA=gpu installs TensorFlow with CUDA. Later commands keep it, until one has EXTRA=cpu.
EXTRA ?= $(if $(wildcard $(VENV)/gpu-*.stamp),gpu,cpu)
EXTRA := $(EXTRA)
# Install the exact versions in requirements/. LOCKED= installs the newest versions.
LOCKED ?= 1
# These files say what is installed.
INSTALLED := $(VENV)/$(EXTRA)-$(if $(LOCKED),locked,newest).stamp
DEV := $(INSTALLED:.stamp=-dev.stamp)
# The environment of `make test-extras`. Flower needs other versions of some packages than .venv has.
EXTRAS := .venv-extras
# The environment of `make test-bus`, which has TensorFlow with CUDA.
CUDA := .venv-cuda
ARGS ?=
TESTS ?= tests
# The tests to run, as for pytest's -m. Targets add terms with `and`, so an `or` needs brackets.
MARKS ?=
SECONDS ?= 60
# The number of tests that run at the same time. Tests wait for half of their time, so four tests keep
# two cores busy. With 0, tests run one after the other.
PARALLEL ?= 4
# A version such as 4.2: the tests use this RabbitMQ from conda-forge, even if another is installed.
RABBITMQ ?=
# For the chaos tests: the number of faults, and a seed that repeats the same faults.
FAULTS ?= 100
SEED ?=
# For `make oracle`: the engine.
ENGINE ?= tensorflow
# For `make test-brokers`: versions of RabbitMQ, and test suites. Default: all.
VERSIONS ?=
SUITES ?=
# For `make bench`: folders in benchmarks/. docs/measured.md lists the others.
BENCHMARKS ?= stragglers fedbuff trainer simulation pipeline deployment start standby load

# With this variable, each of the tests' thousand processes would compile all modules again.
unexport PYTHONDONTWRITEBYTECODE
# Most modules of the packages are never imported, so pip need not compile them.
export PIP_COMPILE ?= 0

ifneq ($(EXTRA),$(filter cpu gpu,$(EXTRA)))
$(error EXTRA must be cpu or gpu, not $(EXTRA))
endif

# pytest ENVIRONMENT MARKS: runs the tests with a RabbitMQ server. Idle threads of OpenMP and OpenBLAS
# sleep, because their spinning would slow down the other tests.
pytest = scripts/provide-rabbitmq env TMPDIR="$$(scripts/quick-folder)" OMP_WAIT_POLICY=passive \
  OPENBLAS_THREAD_TIMEOUT=4 $(1)/bin/pytest -n $(PARALLEL) --dist worksteal --left-out -m '$(2)'

.DEFAULT_GOAL := help
.PHONY: help install run test test-thorough test-extras test-gpu test-bus test-all test-nightly test-fast coverage test-oldest test-brokers test-pretrained test-compose chaos chaos-processes oracle oracle-torch lint fuzz fuzz-live format \
  bench bench-peers broker docs wheel images sbom lock clean

help: ## List all commands
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{ printf "%-16s %s\n", $$1, $$2 }'

install: $(DEV) $(EXTRAS)/installed.stamp ## Install both environments for development, and run nothing

run: $(INSTALLED) ## Install Fluffle and train ten simulated clients (ARGS="--slots 2 …")
	@$(BIN)/fluffle run experiments/mnist.toml $(ARGS)

test: $(DEV) ## Run the quick tests (five minutes; TESTS=tests/broker: this folder, also its slow tests)
	@scripts/provide-chromium
ifeq ($(origin TESTS)$(MARKS),file)
	@$(call pytest,$(VENV),not slow and not nightly) -q -r fE --disable-warnings $(TESTS) $(ARGS)
else
	@$(call pytest,$(VENV),$(or $(MARKS),not nightly) and not compose and not cluster) $(TESTS) $(ARGS)
endif

test-extras: $(EXTRAS)/installed.stamp ## Test with Flower, PyTorch, Lightning, MONAI, scikit-learn, MLflow, W&B and TensorBoard, in .venv-extras
	@$(call pytest,$(EXTRAS),extras and $(or $(MARKS),not nightly)) $(TESTS) $(ARGS)

test-gpu: $(EXTRAS)/installed.stamp ## Test the PyTorch engine on a stand-in for CUDA and MPS (needs Linux and g++)
	@scripts/test-gpu $(EXTRAS) $(ARGS)

test-bus: $(DEV) $(CUDA)/installed.stamp ## Count what TensorFlow copies to a stand-in for a GPU (needs gcc; installs 9 GB)
	@FLUFFLE_TEST_GPU_PYTHON="tests/gpu/standins/tensorflow/with-standin $(CUDA)/bin/python" \
	  $(BIN)/pytest tests/worker/engines/test_gpu.py -k on_a_stand_in $(ARGS)

test-all: test test-thorough test-extras ## Run the quick and the slow tests, in both environments

# Other names for `make test MARKS=…`.
test-thorough: override MARKS := slow and not nightly
test-nightly: override MARKS := nightly
test-thorough test-nightly:
	@$(MAKE) --no-print-directory test MARKS='$(MARKS)'

test-fast: $(DEV) ## Run the quick tests that need neither a server nor TensorFlow
	@$(BIN)/pytest -n $(PARALLEL) -m 'not slow and not nightly and not rabbitmq and not tensorflow' $(TESTS) $(ARGS)

coverage: install ## Measure which branches CI's tests reach, and which only the nightly tests reach (hours)
	@$(BIN)/python scripts/coverage

test-brokers: $(DEV) broker ## Test with several versions of RabbitMQ (hours; VERSIONS="own 3.13 4.3" SUITES="broker … chaos")
	@VERSIONS="$(VERSIONS)" SUITES="$(SUITES)" FAULTS=$(FAULTS) SEED=$(SEED) PARALLEL=$(PARALLEL) \
	  ARGS="$(ARGS)" scripts/test-brokers

test-oldest: $(DEV) ## Test with the oldest packages that pyproject.toml allows
	@scripts/test-oldest $(ARGS)

test-pretrained: $(DEV) ## Fine-tune the model of KerasHub in examples/
	@scripts/test-pretrained $(ARGS)

test-compose: $(DEV) ## Build the image and test compose.yaml (needs Docker)
	@$(BIN)/pytest -m 'compose $(if $(MARKS),and $(MARKS))' tests/compose $(ARGS)

chaos: $(DEV) ## Simulate runs with random faults (N=100000), or repeat one (SEED=17)
	@$(BIN)/python -m tests.chaos.model.explore $(if $(SEED),--seed $(SEED),--count $(or $(N),10000)) $(ARGS)

oracle: $(DEV) ## Compare training with Keras's fit for random settings (N=2000 ENGINE=jax), or repeat one (SEED=17)
	@$(BIN)/python -m tests.worker.oracle.explore --engine $(ENGINE) \
	  $(if $(SEED),--seed $(SEED),--count $(or $(N),200)) $(ARGS)

oracle-torch: $(EXTRAS)/installed.stamp ## Compare random PyTorch programs with a plain loop (N=2000), or repeat one (SEED=17)
	@$(EXTRAS)/bin/python -m tests.worker.oracle.plain_loop \
	  $(if $(SEED),--first $(SEED) --count 1,--count $(or $(N),500)) $(ARGS)

chaos-processes: $(DEV) broker ## Kill, pause and disconnect real processes on RabbitMQ (FAULTS=100 SEED=7)
	@scripts/provide-rabbitmq env FLUFFLE_CHAOS_FAULTS=$(FAULTS) \
	  FLUFFLE_CHAOS_SEED=$(or $(SEED),$$RANDOM) $(BIN)/pytest -s tests/chaos/processes -m rabbitmq $(ARGS)

lint: $(DEV) ## Check style, types and imports
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy
	@$(BIN)/lint-imports
	@! grep -rnE --include='*.py' '^ *(from|import) tests[a-z0-9_.]*(\.| import (.* )?)test_' tests benchmarks scripts \
	  || { echo "Do not import a file of tests. Move what is shared into conftest.py or a module of its own." >&2; exit 1; }

fuzz: $(DEV) ## Send random messages to the decoder (SECONDS=600), and save new ones in tests/fuzz/corpus
	@scripts/fuzz $(BIN) $(SECONDS)

fuzz-live: $(DEV) ## Send 10,000 harmful messages to a run on RabbitMQ (minutes)
	@FLUFFLE_HOSTILE=10000 $(BIN)/pytest -s tests/fuzz/test_live.py

format: $(DEV) ## Format the code
	@$(BIN)/ruff check --fix-only -q . && $(BIN)/ruff format .

bench: $(DEV) broker ## Measure speed and memory (about an hour; BENCHMARKS=trainer: only this one)
	@for script in $(BENCHMARKS:%=benchmarks/%/measure.py); do echo "== $$script"; \
	  scripts/provide-rabbitmq $(BIN)/python $$script || exit 1; done

bench-peers: $(DEV) $(EXTRAS)/installed.stamp ## Compare Fluffle's simulation with other programs (half an hour; downloads 7 GB)
	@$(BIN)/python benchmarks/peers/measure.py $(ARGS)

broker: ## Install a RabbitMQ server for the tests if there is none
	@scripts/provide-rabbitmq

docs: $(DEV) ## Build the documentation in site/ (ARGS=serve: show it while you write)
	@$(BIN)/mkdocs $(or $(ARGS),build --strict)

wheel: $(VENV)/build.stamp ## Build what sites install, in dist/: a wheel, the lists of its dependencies, and install.sh
	@rm -rf dist && mkdir dist && cp requirements/{cpu,gpu,torch,torch-base}.txt deploy/install.sh dist/
	@$(BIN)/pip wheel --quiet --no-deps --no-build-isolation --no-index --wheel-dir dist .
	@cd dist && $$(command -v sha256sum || echo shasum -a 256) * > SHA256SUMS && cat SHA256SUMS

images: ## Build the images on fixed base images (PYTHON_IMAGE=… for another base)
	@. deploy/images.env && base=$(or $(PYTHON_IMAGE),$$PYTHON_IMAGE) && set -x \
	  && docker build --build-arg PYTHON_IMAGE=$$base --target aggregator --tag fluffle:aggregator . \
	  && docker build --build-arg PYTHON_IMAGE=$$base --tag fluffle:cpu .

sbom: $(DEV) ## List the contents of each image, for scanners (dist/*.cdx.json, CycloneDX)
	@$(BIN)/python scripts/sbom

lock: $(DEV) ## Update requirements/ from pyproject.toml (ARGS=--upgrade: to the newest packages)
	@scripts/lock $(ARGS)

clean: ## Delete everything that make has built, but not runs/
	rm -rf $(VENV) $(EXTRAS) $(CUDA) .venv-peers build site dist src/*.egg-info *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis

comma := ,
# install EXTRAS FILES: installs this folder in editable mode, with the exact versions in FILES, or with
# the newest versions of EXTRAS. $(@D) is the environment.
PIP = $(@D)/bin/pip --quiet --disable-pip-version-check
install = $(if $(LOCKED),$(@D)/bin/python scripts/install-locked $(2:%=requirements/%.txt) \
  && $(PIP) install --no-deps --no-build-isolation --editable .,$(PIP) install --upgrade --editable '.[$(1)]')
environment = if [ -x $(@D)/bin/pip ]; then scripts/find-python $(@D)/bin/python &> /dev/null \
  || { echo "$(@D) has another Python than 3.14. Run make clean, and repeat your command." >&2; exit 2; }; \
  else python=$$(scripts/find-python $(PYTHON)) && { [ -x $(@D)/bin/pip ] || "$$python" -m venv $(@D); }; fi

# The two builds of TensorFlow have the same files, so one must go before the other comes.
$(INSTALLED): pyproject.toml requirements/$(EXTRA).txt
	@$(environment)
	@echo "installing into $(VENV) …"
	@[ -e $@ ] || { rm -f $(VENV)/*.stamp && $(PIP) --quiet uninstall --yes tensorflow tensorflow-cpu; }
	@$(call install,$(EXTRA)$(comma)data$(comma)report$(comma)pandas,$(EXTRA) build)
	@touch $@

$(VENV)/build.stamp: requirements/build.txt
	@$(environment)
	@$(PIP) install --require-hashes -r $<
	@touch $@

$(DEV): $(INSTALLED) requirements/dev.txt
	@echo "installing the tools for development into $(VENV) …"
	@$(call install,$(EXTRA)$(comma)jax$(comma)data$(comma)report$(comma)privacy$(comma)secure$(comma)pandas$(comma)watch$(comma)docs$(comma)dev,$(EXTRA) build dev)
	@touch $@

$(EXTRAS)/installed.stamp $(CUDA)/installed.stamp: override LOCKED := 1

$(EXTRAS)/installed.stamp: pyproject.toml requirements/extras.txt
	@$(environment)
	@echo "installing into $(EXTRAS) …"
	@$(call install,,extras)
	@touch $@

$(CUDA)/installed.stamp: pyproject.toml requirements/gpu.txt
	@[ "$$(uname -sm)" = "Linux x86_64" ] && command -v gcc > /dev/null \
	  || { echo "The stand-in for NVIDIA's driver needs Linux on x86-64, and gcc." >&2; exit 2; }
	@$(environment)
	@echo "installing into $(CUDA) …"
	@$(call install,,gpu build)
	@touch $@

# This image can run every service. `docker build --build-arg TENSORFLOW=gpu .` adds CUDA.
# `docker build --target aggregator .` builds a small image for services that do not train: aggregator,
# helper and watch. requirements/ has the exact version and hash of each package. PYTHON_IMAGE is the
# base image. It can have a digest: python:3.14.8-slim-bookworm@sha256:…
# PIP_INDEX_URL names a mirror for pip.
#
# `--build-arg PROJECT=my-project` adds the packages of a project below this folder, but not its code or
# data: docs/rabbitmq.md, "Your own project".
ARG PYTHON_IMAGE=python:3.14-slim-bookworm

FROM ${PYTHON_IMAGE} AS wheel
ARG PIP_INDEX_URL
WORKDIR /src
COPY requirements/build.txt requirements/
RUN pip install --require-hashes --requirement requirements/build.txt
# Not the whole folder, because projects and their data are in it, too.
COPY pyproject.toml hatch_build.py README.md LICENSE ./
COPY aggregator aggregator
COPY broker broker
COPY experiments experiments
COPY schemas schemas
COPY worker worker
COPY src src
RUN pip wheel --no-deps --no-build-isolation --wheel-dir /wheel .

# Collects what the images install. They are built again only if these files change.
FROM wheel AS lists
ARG PIP_INDEX_URL
COPY requirements requirements
# choose_list.py decodes a project's requirements with this package.
RUN sed -n '/^webencodings==/,/[^\\]$/p' requirements/aggregator.txt > /tmp/decoder.txt \
    && pip install --require-hashes --requirement /tmp/decoder.txt
COPY deploy/choose_list.py .
ARG PROJECT=
RUN case "/$PROJECT/" in //?* | */../*) \
        echo "PROJECT=$PROJECT: name a folder below Fluffle's, by its relative path." >&2; exit 2;; \
    esac
# A pattern may match nothing, but COPY needs one file, and a folder that exists.
COPY ["LICENSE", "${PROJECT:-experiments}/*.toml", "/experiments/"]
RUN ls /experiments/*.toml > /dev/null 2>&1 || { \
        echo "PROJECT=$PROJECT: there is no experiment in this folder, or .dockerignore names it." >&2; exit 2; }
COPY ["LICENSE", "${PROJECT:-experiments}/requirements*.txt", "${PROJECT:-experiments}/wheel[s]", "/project/"]
ARG TENSORFLOW=cpu
RUN list=$(PYTHONPATH=src python choose_list.py /project "$TENSORFLOW") \
    && cp "requirements/$list" /locked.txt \
    && touch /project/requirements.txt /project/requirements-aggregator.txt \
    && mv /project/requirements-aggregator.txt /

# The virtual environment keeps pip out of the image. Without bytecode, the image is a third smaller.
# Tests of packages are deleted, too.
FROM ${PYTHON_IMAGE} AS small
ARG PIP_INDEX_URL
ENV PIP_NO_CACHE_DIR=1 PIP_PYTHON=/opt/fluffle/bin/python
COPY requirements/aggregator.txt /tmp/requirements.txt
RUN python -m venv --without-pip /opt/fluffle \
    && pip install --no-compile --require-hashes --requirement /tmp/requirements.txt
COPY --from=wheel /wheel /tmp/wheel
RUN pip install --no-compile --no-deps /tmp/wheel/*.whl \
    && find /opt/fluffle -type d -name tests -prune -exec rm -r {} +
COPY --from=lists /project /requirements-aggregator.txt /tmp/project/
RUN [ ! -s /tmp/project/requirements-aggregator.txt ] || { \
        pip install --no-compile --find-links /tmp/project --requirement /tmp/project/requirements-aggregator.txt \
        && pip install --no-index /tmp/wheel/*.whl; }

FROM ${PYTHON_IMAGE} AS aggregator
ENV PATH=/opt/fluffle/bin:$PATH PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 HOME=/tmp
COPY --from=small /opt/fluffle /opt/fluffle
RUN useradd --uid 1000 --create-home fluffle
USER fluffle
WORKDIR /fluffle
ENTRYPOINT ["fluffle"]
CMD ["--help"]

FROM ${PYTHON_IMAGE} AS trainer
ARG PIP_INDEX_URL
# pip's cache would stay in the image.
ENV PIP_NO_CACHE_DIR=1 PIP_ROOT_USER_ACTION=ignore PYTHONUNBUFFERED=1

# For a site's sandbox. A build that reaches only a mirror for Python goes on without it. A site whose
# policy needs the sandbox then says what is missing.
RUN { apt-get update && apt-get install --yes --no-install-recommends bubblewrap; } \
    || echo "bubblewrap could not be installed, so this image has no sandbox for sites." >&2; \
    rm -rf /var/lib/apt/lists/*

# Install the dependencies first, so that Docker repeats this step only if they change. All of them are
# wheels, so no compiler is necessary. Keep pip, because data sets need it.
COPY --from=lists /locked.txt /tmp/requirements.txt
RUN pip install --require-hashes --requirement /tmp/requirements.txt && rm /tmp/requirements.txt

COPY --from=wheel /wheel /tmp/wheel
RUN pip install --no-deps /tmp/wheel/*.whl

# After Fluffle, so that pip does not look for it on an index if the project names it. The second command
# installs nothing. It fails if the project has replaced a package by a version that Fluffle cannot use.
COPY --from=lists /project /tmp/project
RUN [ ! -s /tmp/project/requirements.txt ] || { \
        pip install --find-links /tmp/project --requirement /tmp/project/requirements.txt \
        && pip install --no-index /tmp/wheel/*.whl; }

# Every user can write data sets, because services may have other ids: see UID in .env.example.
RUN useradd --uid 1000 --create-home fluffle && install --directory --mode 1777 /data
ENV FLUFFLE_DATA=/data XDG_STATE_HOME=/data/state HOME=/tmp
USER fluffle
WORKDIR /fluffle
ENTRYPOINT ["fluffle"]
CMD ["--help"]

# Compose's aggregator saves the model at the end of a run, which needs the task's packages.
FROM trainer AS full-aggregator
ARG PIP_INDEX_URL
USER root
COPY --from=lists /requirements-aggregator.txt /tmp/project/
RUN [ ! -s /tmp/project/requirements-aggregator.txt ] || { \
        pip install --find-links /tmp/project --requirement /tmp/project/requirements-aggregator.txt \
        && pip install --no-index /tmp/wheel/*.whl; }
USER fluffle

FROM trainer

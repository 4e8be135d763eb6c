# This image can run every service. `docker build --build-arg TENSORFLOW=gpu .` adds CUDA.
# `docker build --target aggregator .` builds a small image for services that do not train: aggregator,
# helper and watch. requirements/ has the exact version and hash of each package. PYTHON_IMAGE is the
# base image. It can have a digest: python:3.11.14-slim-bookworm@sha256:…
ARG PYTHON_IMAGE=python:3.11-slim-bookworm

FROM ${PYTHON_IMAGE} AS wheel
WORKDIR /src
COPY requirements/build.txt requirements/
RUN pip install --require-hashes --requirement requirements/build.txt
COPY . .
RUN pip wheel --no-deps --no-build-isolation --wheel-dir /wheel .

# The virtual environment keeps pip out of the image. Without bytecode, the image is a third smaller.
# Tests of packages are deleted, too.
FROM ${PYTHON_IMAGE} AS small
COPY requirements/aggregator.txt /tmp/requirements.txt
RUN python -m venv --without-pip /opt/fluffle \
    && pip --python /opt/fluffle/bin/python install --no-cache-dir --no-compile \
        --require-hashes --requirement /tmp/requirements.txt
COPY --from=wheel /wheel /tmp/wheel
RUN pip --python /opt/fluffle/bin/python install --no-cache-dir --no-compile --no-deps /tmp/wheel/*.whl \
    && find /opt/fluffle -type d -name tests -prune -exec rm -r {} +

FROM ${PYTHON_IMAGE} AS aggregator
ENV PATH=/opt/fluffle/bin:$PATH PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 HOME=/tmp
COPY --from=small /opt/fluffle /opt/fluffle
RUN useradd --uid 1000 --create-home fluffle
USER fluffle
WORKDIR /fluffle
ENTRYPOINT ["fluffle"]
CMD ["--help"]

FROM ${PYTHON_IMAGE}
# pip's cache would stay in the image.
ENV PIP_NO_CACHE_DIR=1 PIP_ROOT_USER_ACTION=ignore PYTHONUNBUFFERED=1

# Install the dependencies first, so that Docker repeats this step only if they change. All of them are
# wheels, so no compiler is necessary. Keep pip, because data sets need it.
ARG TENSORFLOW=cpu
COPY requirements/${TENSORFLOW}.txt /tmp/requirements.txt
RUN pip install --require-hashes --requirement /tmp/requirements.txt && rm /tmp/requirements.txt

COPY --from=wheel /wheel /tmp/wheel
RUN pip install --no-deps /tmp/wheel/*.whl

# Every user can write data sets, because services may have other ids: see UID in .env.example.
RUN useradd --uid 1000 --create-home fluffle && install --directory --mode 1777 /data
ENV FLUFFLE_DATA=/data XDG_STATE_HOME=/data/state HOME=/tmp
USER fluffle
WORKDIR /fluffle
ENTRYPOINT ["fluffle"]
CMD ["--help"]

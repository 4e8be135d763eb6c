# Run workers and the evaluator on NVIDIA GPUs. Install the NVIDIA Container Toolkit first:
#
#   docker compose -f compose.yaml -f compose.gpu.yaml up --scale worker=4
#
# The workers spread over the GPUs, and each process takes GPU memory only as it needs it. A process that
# cannot use a GPU ends with an error. For a run with training.engine = "jax", set FLUFFLE_ENGINE=jax.

x-image: &image
  image: fluffle:gpu
  build:
    args:
      TENSORFLOW: gpu

x-gpu: &gpu
  <<: *image
  mem_limit: ${WORKER_MEMORY:-4g} # CUDA's libraries need it
  environment:
    FLUFFLE_REQUIRE_GPU: "1"
    FLUFFLE_ENGINE: ${FLUFFLE_ENGINE:-tensorflow}
  deploy:
    resources:
      reservations:
        devices:
          - driver: nvidia
            count: all
            capabilities: [gpu]

services:
  passwords: *image
  aggregator: *image
  tools: *image
  dashboard: *image
  worker: *gpu
  evaluator: *gpu

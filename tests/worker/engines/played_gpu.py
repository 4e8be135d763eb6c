"""Lets the CPU play a GPU, and lists the operations of a traced function."""

from collections.abc import Iterator
from typing import Any

from fluffle.worker.engines.runtime import configure

configure(2)

from fluffle.worker.engines.tensorflow.gpu import Gpu  # noqa: E402
from tests.worker.engines.gpu_kernels import lacks_kernel  # noqa: E402

#: Another name of the CPU than ``HOST``, so that a graph shows which operations are on the host.
PLAYED = "/job:localhost/device:CPU:0"
ROOMY, FULL = Gpu(PLAYED, room=10**9), Gpu(PLAYED, room=0)


def nodes_of(function: Any) -> Iterator[Any]:
    """Yields the operations of a traced function and of all functions that it calls."""
    graph = function.graph.as_graph_def()
    yield from graph.node
    for inner in graph.library.function:
        yield from inner.node_def


def without_kernel(function: Any) -> set[str]:
    """Returns the operations that TensorFlow would silently move to the host."""
    placed = (node for node in nodes_of(function) if node.device != "/device:CPU:0")
    return {node.op for node in placed if lacks_kernel(node)}

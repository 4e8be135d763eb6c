"""Clients whose examples are slices of one tensor reach other processes with one copy of it."""

import pytest

torch = pytest.importorskip("torch")

from fluffle.executors.pickling import pack, unpack  # noqa: E402
from fluffle.worker.tasks.pickling import reducer_for  # noqa: E402
from fluffle.worker.tasks.task import Task  # noqa: E402

pytestmark = pytest.mark.extras


def parcel_of(value):
    return b"".join(pack(value, reducer_for(Task)))


def test_many_slices_are_as_large_as_their_tensor():
    x = torch.randn(1000, 100)
    assert len(parcel_of(x.split(10))) < 1.1 * x.nbytes


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int64, torch.bool])
def test_slices_keep_their_values_and_layout(dtype):
    x = (torch.randn(6, 5, 4) * 3).to(dtype)
    given = [x, x[1:3], x[::2, 1], x[2].T, x[0, 0, 0], x[:0], x[4, :1].expand(3, 4)]
    for old, new in zip(given, unpack(memoryview(parcel_of(given))), strict=True):
        assert (new.dtype, new.shape, new.stride()) == (old.dtype, old.shape, old.stride())
        assert new.equal(old)


def test_a_slice_keeps_its_gradient_and_attributes():
    x = torch.randn(4, 2)
    trained, named = x[:1].requires_grad_(), x[1:2]
    named.unit = "kg"
    trained, named = unpack(memoryview(parcel_of([trained, named])))
    assert trained.requires_grad
    assert named.unit == "kg"

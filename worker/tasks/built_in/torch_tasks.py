"""Fluffle's own tasks for PyTorch. This module imports PyTorch only inside methods."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar

from numpy.typing import NDArray

from fluffle.worker.datasets import recipe
from fluffle.worker.tasks.built_in.keras_tasks import OnDataSet
from fluffle.worker.tasks.torch.task import TorchTask
from fluffle.worker.type_aliases import Nested

if TYPE_CHECKING:
    from torch import nn

#: The mean and the standard deviation of red, green and blue in the training pictures.
_COLOURS = {
    "cifar10": ((0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616)),
    "cifar100": ((0.5071, 0.4865, 0.4409), (0.2673, 0.2564, 0.2762)),
    "svhn": ((0.4377, 0.4438, 0.4728), (0.1980, 0.2010, 0.1970)),
    "cinic10": ((0.4789, 0.4723, 0.4305), (0.2421, 0.2383, 0.2587)),
}
#: The number of groups in group normalisation, as in Hsieh et al. 2020 (arXiv 1910.00189).
_GROUPS = 2


class _StoredTorchTask(OnDataSet, TorchTask):
    @property
    def outputs(self) -> int:
        """The number of classes."""
        return len(recipe(self.data).classes)

    def test_owners(self) -> NDArray[Any] | None:
        return self.arrays.owner_test


class _ResNet(_StoredTorchTask):
    """ResNet-18. Training pictures are moved by up to 4 pixels, and mirrored unless they show
    digits.
    """

    has_batch_norm: ClassVar[bool]

    def model(self) -> nn.Module:
        from torch import nn

        from fluffle.worker.tasks.built_in.torch_networks import ResNet18

        if self.has_batch_norm:
            return ResNet18(self.outputs, nn.BatchNorm2d)
        return ResNet18(self.outputs, lambda channels: nn.GroupNorm(_GROUPS, channels))

    def augment(self, x: Nested) -> Nested:
        from fluffle.worker.tasks.built_in.torch_networks import random_shift

        return random_shift(x, 4, flips=self.data != "svhn")

    def preprocess(self, x: Nested) -> Nested:
        from fluffle.worker.tasks.built_in.torch_networks import constant

        x = x / 255
        mean, deviation = (constant(one, x.device, x.dtype) for one in _COLOURS[self.data])
        return ((x - mean) / deviation).permute(0, 3, 1, 2).contiguous()


class FemnistCnn(_StoredTorchTask):
    """Recognises handwritten characters. Each client is a writer."""

    data = "femnist"

    def model(self) -> nn.Module:
        from fluffle.worker.tasks.built_in.torch_networks import CharacterCnn

        return CharacterCnn(self.outputs)

    def preprocess(self, x: Nested) -> Nested:
        return x[:, None] / 255


class ShakespeareLstm(_StoredTorchTask):
    """Predicts the character that follows each of 80 characters. Each client is a role."""

    data = "shakespeare"

    def model(self) -> nn.Module:
        from fluffle.worker.tasks.built_in.torch_networks import CharacterLstm

        return CharacterLstm(self.outputs)

    def preprocess(self, x: Nested) -> Nested:
        return x.long()


def _resnet(data: str, norm: str) -> type[TorchTask]:
    own = {"data": data, "has_batch_norm": norm == "bn", "__module__": __name__}
    return type(f"{data.title()}ResNet18{norm.title()}", (_ResNet,), own)


#: The tasks by name. gn: group normalisation. bn: batch normalisation.
TORCH_TASKS: dict[str, type[TorchTask]] = {
    **{
        f"{data}-resnet18-{norm}": _resnet(data, norm) for data in _COLOURS for norm in ("gn", "bn")
    },
    "femnist-cnn": FemnistCnn,
    "shakespeare-lstm": ShakespeareLstm,
}

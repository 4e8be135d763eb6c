"""The PyTorch networks of the literature, and their augmentation. This module imports PyTorch.

The ResNets train on pictures that are moved at random. Except in SVHN, the pictures are also
mirrored at random.
"""

from collections.abc import Callable
from functools import cache, partial

import torch
from torch import nn

#: Makes a normalisation layer for a number of channels.
Normalisation = Callable[[int], nn.Module]


class _Block(nn.Module):
    """Two convolutions, and a shortcut around them."""

    def __init__(self, inputs: int, outputs: int, stride: int, norm: Normalisation) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False)
        self.norm1 = norm(outputs)
        self.conv2 = nn.Conv2d(outputs, outputs, 3, padding=1, bias=False)
        self.norm2 = norm(outputs)
        self.shortcut: nn.Module = nn.Identity()
        if stride != 1:
            projection = nn.Conv2d(inputs, outputs, 1, stride, bias=False)
            self.shortcut = nn.Sequential(projection, norm(outputs))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        inner = self.norm1(self.conv1(x)).relu()
        return torch.relu(self.norm2(self.conv2(inner)) + self.shortcut(x))


class ResNet18(nn.Module):
    """ResNet-18 (He et al. 2015, arXiv 1512.03385) for pictures of 32 x 32 pixels: the first
    convolution is 3 x 3, and no pooling follows it. 11,173,962 parameters for 10 classes.
    """

    def __init__(self, classes: int, norm: Normalisation) -> None:
        super().__init__()
        self.stem = nn.Sequential(nn.Conv2d(3, 64, 3, padding=1, bias=False), norm(64), nn.ReLU())
        self.blocks = nn.Sequential()
        inputs = 64
        for outputs in (64, 64, 128, 128, 256, 256, 512, 512):
            self.blocks.append(_Block(inputs, outputs, outputs // inputs, norm))
            inputs = outputs
        self.head = nn.Linear(inputs, classes)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.head(self.blocks(self.stem(x)).mean(dim=(2, 3)))
        return logits


class CharacterCnn(nn.Module):
    """LEAF's network for FEMNIST (arXiv 1812.01097): 6,603,710 parameters for 62 classes."""

    def __init__(self, classes: int) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(1, 32, 5, padding=2)
        self.conv2 = nn.Conv2d(32, 64, 5, padding=2)
        self.hidden = nn.Linear(7 * 7 * 64, 2048)
        self.head = nn.Linear(2048, classes)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for convolution in (self.conv1, self.conv2):
            x = nn.functional.max_pool2d(convolution(x).relu(), 2)
        logits: torch.Tensor = self.head(self.hidden(x.flatten(1)).relu())
        return logits


class CharacterLstm(nn.Module):
    """The network of McMahan et al. 2017 (arXiv 1602.05629), section 3: an embedding of 8 numbers
    and two LSTMs of 256 units. It predicts the character after each position. With our 76
    characters, it has 818,860 parameters, whereas the paper gives 866,578.
    """

    def __init__(self, characters: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(characters, 8)
        self.lstm = nn.LSTM(8, 256, num_layers=2, batch_first=True)
        self.head = nn.Linear(256, characters)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Returns the shape (texts, characters, positions), which the cross-entropy needs."""
        states, _ = self.lstm(self.embedding(x))
        logits: torch.Tensor = self.head(states)
        return logits.transpose(1, 2)


def random_shift(pictures: torch.Tensor, most: int, flips: bool) -> torch.Tensor:
    """Returns each picture moved at random by up to ``most`` pixels, with a black border. With
    ``flips``, every second picture on average is also mirrored.

    pictures: shape (pictures, height, width, channels).
    """
    count, height, width, _ = pictures.shape
    padded = nn.functional.pad(pictures, (0, 0, most, most, most, most))
    # For indices that were made on the host, the host would wait for the GPU.
    up_to = partial(torch.arange, device=pictures.device)
    moves = partial(torch.randint, 2 * most + 1, (count, 1), device=pictures.device)
    rows = moves() + up_to(height)
    columns = moves() + up_to(width)
    if flips:
        is_flipped = torch.rand(count, 1, device=pictures.device) < 0.5
        columns = torch.where(is_flipped, columns.flip(1), columns)
    return padded[up_to(count)[:, None, None], rows[:, :, None], columns[:, None, :]]


@cache
def constant(values: tuple[float, ...], device: torch.device, dtype: torch.dtype) -> torch.Tensor:
    """Returns these numbers as a tensor, which is copied to a GPU only once."""
    return torch.tensor(values, dtype=dtype, device=device)

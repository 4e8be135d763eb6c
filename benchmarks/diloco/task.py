"""A small transformer that learns to predict the next character of Shakespeare's plays."""

import numpy as np
import torch
from torch import nn

import fluffle as fl

CHARACTERS, LENGTH, WIDTH, HEADS, LAYERS = 76, 32, 48, 3, 2


class Transformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.characters = nn.Embedding(CHARACTERS, WIDTH)
        self.positions = nn.Embedding(LENGTH, WIDTH)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(
                WIDTH, HEADS, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True
            )
            for _ in range(LAYERS)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, CHARACTERS))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Returns the shape (texts, characters, positions), which the cross-entropy needs."""
        mask = nn.Transformer.generate_square_subsequent_mask(LENGTH, x.device)
        states = self.characters(x) + self.positions.weight
        for layer in self.layers:
            states = layer(states, mask, is_causal=True)
        return self.head(states).transpose(1, 2)


def beginnings(texts: fl.Examples) -> tuple[np.ndarray, np.ndarray]:
    return texts.x[:, :LENGTH].astype(np.int64), texts.y[:, :LENGTH].astype(np.int64)


class Plays(fl.TorchTask):
    def model(self) -> nn.Module:
        return Transformer()

    def dataset(self) -> tuple[np.ndarray, np.ndarray]:
        return beginnings(fl.load_data("shakespeare")[0])

    def test(self) -> tuple[np.ndarray, np.ndarray]:
        return beginnings(fl.load_data("shakespeare")[1])

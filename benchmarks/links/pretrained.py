"""Prepares the file for ``measure.py --pretrained``. Needs PyTorch and Transformers.

python benchmarks/links/pretrained.py FILE.npz

The sites fine-tune the last block of a pretrained ResNet-50, and a new head: 9.5 MB. The blocks
before it are frozen, so the file has their outputs instead of images. For images of 28 pixels, the
last block sees one position. With frozen batch norm, it is then three dense layers and a shortcut.
"""

import argparse
from pathlib import Path

import numpy as np
import torch
import workload
from torch.nn.utils import fuse_conv_bn_eval
from transformers import AutoModel

from fluffle.worker.datasets import fetch


def as_dense(block: torch.nn.Module) -> workload.Weights:
    weights = {}
    for number, layer in enumerate(block.layer):
        fused = fuse_conv_bn_eval(layer.convolution, layer.normalization)
        middle = fused.kernel_size[0] // 2  # the rest of the kernel meets only padding
        weights[f"w{number}"] = fused.weight[:, :, middle, middle].T.contiguous().numpy()
        weights[f"b{number}"] = fused.bias.numpy()
    return weights


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", type=Path)
    file = parser.parse_args().file
    body = AutoModel.from_pretrained("microsoft/resnet-50").requires_grad_(False)
    *frozen, block = body.encoder.stages[-1].layers
    body.encoder.stages[-1].layers = torch.nn.Sequential(*frozen)
    features = {}
    for part in workload.EXAMPLES:
        pixels, _ = workload.images(fetch("fashion-mnist"), part)
        images = torch.tensor(pixels / 0.35).view(-1, 1, 28, 28).repeat(1, 3, 1, 1)
        outputs = [body(batch).last_hidden_state for batch in images.split(250)]
        features[part] = torch.cat(outputs).flatten(1).numpy()
    weights = as_dense(block)
    dense = workload.activations(weights, outputs[0].flatten(1).numpy())[-1].clip(0)
    np.testing.assert_allclose(dense, block(outputs[0]).flatten(1), atol=1e-3)
    np.savez(file, **features, **weights)


if __name__ == "__main__":
    main()

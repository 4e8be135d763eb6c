"""The PyTorch models of engines.py, for images of 8 × 8 grey pixels."""

from collections import OrderedDict

from torch import nn

CLASSES = 10


class Block(nn.Module):
    """Its layers have the names that pretrained ResNets use."""

    def __init__(self, before: int, width: int) -> None:
        super().__init__()
        stride = width // before
        self.conv1 = nn.Conv2d(before, width, 3, stride, 1, bias=False)
        self.bn1 = nn.BatchNorm2d(width)
        self.conv2 = nn.Conv2d(width, width, 3, 1, 1, bias=False)
        self.bn2 = nn.BatchNorm2d(width)
        shortcut = [nn.Conv2d(before, width, 1, stride, bias=False), nn.BatchNorm2d(width)]
        self.downsample = nn.Sequential(*shortcut) if stride > 1 else nn.Identity()

    def forward(self, x):
        inner = self.bn1(self.conv1(x)).relu()
        return (self.downsample(x) + self.bn2(self.conv2(inner))).relu()


class Enlarge(nn.Module):
    """Makes colour images of 16 × 16 pixels."""

    def forward(self, x):
        return nn.functional.interpolate(x[:, None], scale_factor=2).expand(-1, 3, -1, -1)


def _head(width: int) -> nn.Module:
    return nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(width, CLASSES))


def small() -> nn.Module:
    stem = [nn.Unflatten(1, (1, 8)), nn.Conv2d(1, 8, 3, bias=False), nn.BatchNorm2d(8), nn.ReLU()]
    return nn.Sequential(*stem, Block(8, 16), Block(16, 32), _head(32))


def pretrained() -> nn.Module:
    """Returns the first two of ResNet-18's four stages, trained on ImageNet, with a new head."""
    from huggingface_hub import hf_hub_download
    from safetensors.torch import load_file

    layers = OrderedDict(
        enlarge=Enlarge(),
        conv1=nn.Conv2d(3, 64, 7, 2, 3, bias=False),
        bn1=nn.BatchNorm2d(64),
        relu=nn.ReLU(),
        pool=nn.MaxPool2d(3, 2, 1),
        layer1=nn.Sequential(Block(64, 64), Block(64, 64)),
        layer2=nn.Sequential(Block(64, 128), Block(128, 128)),
    )
    body = nn.Sequential(layers)
    weights = load_file(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"))
    body.load_state_dict({name: weights[name] for name in body.state_dict()})
    return nn.Sequential(body, _head(128))

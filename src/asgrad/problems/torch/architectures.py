"""The built-in network architectures: MLP, CNN, LeNet-5 and ResNet-20.

Class and attribute names appear in a module's repr, whose hash is stored in runs.
"""

from __future__ import annotations

import torch
from torch import nn

# Mean and standard deviation of red, green and blue over CIFAR-10's training images, in [0, 1].
_MEAN, _DEVIATION = (0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616)


class MLP(nn.Sequential):
    """A network with one hidden layer of ReLU units that maps features to class logits."""

    def __init__(self, hidden: int, n_features: int = 64, n_classes: int = 10):
        super().__init__(nn.Linear(n_features, hidden), nn.ReLU(), nn.Linear(hidden, n_classes))


class CNN(nn.Sequential):
    """Two convolutions and a linear layer on grayscale images of `size` (height, width)."""

    def __init__(self, size: tuple[int, int] = (8, 8), n_classes: int = 10):
        super().__init__(
            nn.Conv2d(1, 16, 3, padding=1),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Conv2d(16, 32, 3, padding=1),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(32 * (size[0] // 4) * (size[1] // 4), n_classes),
        )


class LeNet(nn.Sequential):
    """Two convolutions and three linear layers on uint8 images of shape (N, 3, 32, 32)."""

    def __init__(self) -> None:
        super().__init__(
            _Normalize(),
            nn.Conv2d(3, 6, 5),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Conv2d(6, 16, 5),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(16 * 5 * 5, 120),
            nn.ReLU(),
            nn.Linear(120, 84),
            nn.ReLU(),
            nn.Linear(84, 10),
        )


class ResNet20(nn.Module):
    """A 20-layer residual network on uint8 images of shape (N, 3, 32, 32).

    With `grayscale`, the images are floats of shape (N, 1, height, width).
    """

    def __init__(self, *, grayscale: bool = False, n_classes: int = 10) -> None:
        super().__init__()
        self.normalize = nn.Identity() if grayscale else _Normalize()
        self.first = _convolution(1 if grayscale else 3, 16, stride=1)
        self.blocks = nn.Sequential(
            *(_Block(16, 16, stride=1) for _ in range(3)),
            _Block(16, 32, stride=2),
            *(_Block(32, 32, stride=1) for _ in range(2)),
            _Block(32, 64, stride=2),
            *(_Block(64, 64, stride=1) for _ in range(2)),
        )
        self.last = nn.Linear(64, n_classes)
        for part in self.modules():
            if isinstance(part, nn.Conv2d | nn.Linear):
                nn.init.kaiming_normal_(part.weight)
        nn.init.zeros_(self.last.bias)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        """Return the class logits, of shape (N, n_classes)."""
        features = self.blocks(torch.relu(self.first(self.normalize(images))))
        scores: torch.Tensor = self.last(features.mean(dim=(2, 3)))
        return scores


class _Normalize(nn.Module):
    """Normalizes each channel of uint8 images with the mean and deviation of the training set."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", 255 * torch.tensor(_MEAN).view(3, 1, 1))
        self.register_buffer("deviation", 255 * torch.tensor(_DEVIATION).view(3, 1, 1))

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        """Return the normalized images in the module's dtype."""
        return (images.to(self.mean.dtype) - self.mean) / self.deviation


class _Block(nn.Module):
    """A basic residual block: two convolutions and an identity shortcut."""

    def __init__(self, n_in: int, n_out: int, stride: int):
        super().__init__()
        self.one = _convolution(n_in, n_out, stride)
        self.two = _convolution(n_out, n_out, 1)
        self.stride, self.n_added = stride, n_out - n_in

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        """Return relu(F(images) + shortcut(images))."""
        shortcut = images[:, :, :: self.stride, :: self.stride]
        shortcut = nn.functional.pad(shortcut, (0, 0, 0, 0, 0, self.n_added))
        return torch.relu(self.two(torch.relu(self.one(images))) + shortcut)


def _convolution(n_in: int, n_out: int, stride: int) -> nn.Sequential:
    """Return a 3×3 convolution and its BatchNorm."""
    return nn.Sequential(
        nn.Conv2d(n_in, n_out, 3, stride, padding=1, bias=False), nn.BatchNorm2d(n_out)
    )

"""Learners (users' own training code) that declare their input as sound or images, for tests of serving such files."""

from __future__ import annotations

import torch
from torch import nn

import foglearn

RATE = 8000
"""The sample rate in hertz."""


class Spectrum(nn.Module):
    """Classifies 400 samples of sound by their power at 400 Hz and at 1500 Hz."""

    def __init__(self):
        super().__init__()
        angles = 2 * torch.pi * torch.arange(400)[:, None] * torch.tensor([400, 1500]) / RATE
        self.register_buffer("waves", torch.stack([angles.sin(), angles.cos()]))
        self.head = nn.Linear(2, 2)

    def forward(self, samples):
        return self.head(torch.einsum("nt,ktf->nkf", samples, self.waves).square().sum(1) / 1e4)


def tones(context):
    """Return a Learner that tells a low tone from a high one."""
    labels = torch.arange(64) % 2
    samples = 0.5 * torch.sin(
        2 * torch.pi * torch.tensor([400, 1500])[labels, None] * torch.arange(400) / RATE + 6 * torch.rand(64, 1)
    )
    model = Spectrum()
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(samples, labels), 8)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    return foglearn.TorchLearner(
        context,
        model,
        loader,
        loss=nn.CrossEntropyLoss(),
        optimizer=optimizer,
        classes=["low", "high"],
        sound={"rate": RATE},
    )


class Spots(nn.Module):
    """Returns a dict of variable size for each image, as an object detector does."""

    def forward(self, images):
        return [{"places": torch.nonzero(image[0] > 0.5), "scores": image[0][image[0] > 0.5]} for image in images]


class Finder(foglearn.Learner):
    """Finds the bright pixels of a grey 4x4 image. Its training has no effect on that."""

    def __init__(self, context):
        self.image = {"scale": (0, 1), "fit": "stretch", "resample": "box"}

    def num_examples(self):
        return 10

    def initial_weights(self):
        return {"w": torch.zeros(1).numpy()}

    def train(self, weights, round):
        return {"w": weights["w"] + 1}, {}

    def module(self, weights):
        return Spots()

    def example_input(self):
        return torch.rand(2, 1, 4, 4)

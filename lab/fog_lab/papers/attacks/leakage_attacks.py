"""Two published attacks that reconstruct a node's private training images, and a score for their success.

The privacy experiment applies them to what an observer receives: a model update, or the activations of split learning.
Pixels are in [0, 1].
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from msgspec import Struct
from torch import Tensor, nn
from torch.nn.functional import cosine_similarity, cross_entropy, mse_loss, normalize

IMAGES_SHOWN = 8


class ReconstructionScore(Struct, frozen=True):
    """How well an attack did. Its images have one byte per pixel, and are shown in the report."""

    identified: float
    """The fraction of the private images that some reconstruction resembles more than any other candidate image."""
    psnr_db: float
    """The mean peak signal-to-noise ratio of each private image's best reconstruction."""
    images: list[bytes]
    """The best reconstructions of the first IMAGES_SHOWN private images."""
    originals: list[bytes]


def match_gradient(
    forward: Callable[[Tensor], Tensor],
    parameters: Sequence[Tensor],
    observed: Tensor,
    labels: Tensor,
    shape: Sequence[int],
    steps: int,
) -> Tensor:
    """Find images whose gradient points the same way as the flat vector `observed` (Geiping et al. 2020)."""
    images = (0.1 + 0.1 * torch.rand(len(labels), *shape)).requires_grad_()
    optimizer = torch.optim.Adam([images], 0.1)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    for _ in range(steps):
        gradients = torch.autograd.grad(cross_entropy(forward(images), labels), parameters, create_graph=True)
        total_variation = images.diff(dim=-1).abs().mean() + images.diff(dim=-2).abs().mean()
        loss = 0.02 * total_variation - cosine_similarity(
            torch.cat([each.flatten() for each in gradients]), observed, dim=0
        )
        (images.grad,) = torch.autograd.grad(loss, images)
        optimizer.step()
        schedule.step()
        images.data.clamp_(0, 1)
    return images.detach()


def invert_activations(auxiliary_activations: Tensor, auxiliary_images: Tensor, observed: Tensor, steps: int) -> Tensor:
    """Train a decoder on the observer's own images, and apply it to the activations `observed` (He et al. 2019)."""
    targets, mean, deviation = auxiliary_images.flatten(1), auxiliary_activations.mean(0), auxiliary_activations.std()
    decoder = nn.Sequential(
        nn.Linear(observed.shape[1], 512), nn.ReLU(), nn.Linear(512, targets.shape[1]), nn.Sigmoid()
    )
    optimizer = torch.optim.Adam(decoder.parameters(), 0.002)
    for batch in torch.randint(len(targets), (steps, 64)):
        optimizer.zero_grad()
        mse_loss(decoder((auxiliary_activations[batch] - mean) / deviation), targets[batch]).backward()
        optimizer.step()
    return decoder((observed - mean) / deviation).detach()


def score_reconstructions(
    reconstructions: Tensor, private_images: Tensor, other_images: Tensor, paired: bool = False
) -> ReconstructionScore:
    """Score the reconstructions against a pool that consists of the private images and `other_images`.

    With `paired`, reconstruction i belongs to private image i, and counts for no other.
    """
    reconstructions, private_images = reconstructions.flatten(1), private_images.flatten(1)
    normalised, pool = (
        normalize(each - each.mean(1, keepdim=True))
        for each in (reconstructions, torch.cat([private_images, other_images.flatten(1)]))
    )
    correlations, indices = normalised @ pool.T, torch.arange(len(private_images))
    is_identified = correlations.argmax(1) == indices if paired else torch.isin(indices, correlations.argmax(1))
    best = reconstructions if paired else reconstructions[correlations[:, : len(private_images)].argmax(0)]
    psnr = -10 * (best - private_images).square().mean(1).clamp(min=1e-10).log10()
    best_images, originals = (
        [(255 * image).round().byte().numpy().tobytes() for image in each[:IMAGES_SHOWN]]
        for each in (best, private_images)
    )
    return ReconstructionScore(float(is_identified.double().mean()), float(psnr.mean()), best_images, originals)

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
TOTAL_VARIATION_WEIGHT = 0.02
"""How strongly gradient matching prefers smooth images."""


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
    images = (0.1 + 0.1 * torch.rand(len(labels), *shape)).requires_grad_()  # start from dark noise
    optimizer = torch.optim.Adam([images], 0.1)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    for _ in range(steps):
        gradients = torch.autograd.grad(cross_entropy(forward(images), labels), parameters, create_graph=True)
        total_variation = images.diff(dim=-1).abs().mean() + images.diff(dim=-2).abs().mean()
        flat_gradient = torch.cat([gradient.flatten() for gradient in gradients])
        loss = TOTAL_VARIATION_WEIGHT * total_variation - cosine_similarity(flat_gradient, observed, dim=0)
        (images.grad,) = torch.autograd.grad(loss, images)
        optimizer.step()
        schedule.step()
        images.data.clamp_(0, 1)
    return images.detach()


def invert_activations(auxiliary_activations: Tensor, auxiliary_images: Tensor, observed: Tensor, steps: int) -> Tensor:
    """Train a decoder on the observer's own images, and apply it to the activations `observed` (He et al. 2019)."""
    targets = auxiliary_images.flatten(1)
    mean, deviation = auxiliary_activations.mean(0), auxiliary_activations.std()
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
    """Score the reconstructions against the candidates, which are the private images and `other_images`.

    With `paired`, reconstruction i belongs to private image i, and counts for no other.
    """
    reconstructions, private_images = reconstructions.flatten(1), private_images.flatten(1)
    candidates = torch.cat([private_images, other_images.flatten(1)])
    correlations = _centre_and_normalise(reconstructions) @ _centre_and_normalise(candidates).T
    most_similar_candidate = correlations.argmax(1)
    private_indices = torch.arange(len(private_images))
    if paired:
        is_identified = most_similar_candidate == private_indices
        best = reconstructions
    else:
        is_identified = torch.isin(private_indices, most_similar_candidate)
        best = reconstructions[correlations[:, : len(private_images)].argmax(0)]
    psnr = -10 * (best - private_images).square().mean(1).clamp(min=1e-10).log10()
    return ReconstructionScore(
        float(is_identified.double().mean()), float(psnr.mean()), _shown_as_bytes(best), _shown_as_bytes(private_images)
    )


def _centre_and_normalise(images: Tensor) -> Tensor:
    return normalize(images - images.mean(1, keepdim=True))


def _shown_as_bytes(images: Tensor) -> list[bytes]:
    return [(255 * image).round().byte().numpy().tobytes() for image in images[:IMAGES_SHOWN]]

"""Two published ways to rebuild training images, and their score. Pixels are in [0, 1]."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from msgspec import Struct
from torch import Tensor, nn
from torch.nn.functional import cosine_similarity, cross_entropy, mse_loss, normalize

SHOWN = 8


class Rebuilt(Struct, frozen=True):
    identified: float
    """The share of the private images that some reconstruction resembles more than any other image of the pool."""
    psnr_db: float
    """Of each private image's best reconstruction, on average."""
    images: list[bytes]
    """The best reconstructions of the first few."""
    originals: list[bytes]


def match_gradient(
    forward: Callable[[Tensor], Tensor], parameters: Sequence[Tensor], seen: Tensor, labels: Tensor, shape: Sequence[int], steps: int
) -> Tensor:
    """Find images whose gradient points the same way as the flat vector `seen` (Geiping et al. 2020)."""
    images = (0.1 + 0.1 * torch.rand(len(labels), *shape)).requires_grad_()
    optimizer = torch.optim.Adam([images], 0.1)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    for _ in range(steps):
        gradients = torch.autograd.grad(cross_entropy(forward(images), labels), parameters, create_graph=True)
        variation = images.diff(dim=-1).abs().mean() + images.diff(dim=-2).abs().mean()
        loss = 0.02 * variation - cosine_similarity(torch.cat([each.flatten() for each in gradients]), seen, dim=0)
        (images.grad,) = torch.autograd.grad(loss, images)
        optimizer.step()
        schedule.step()
        images.data.clamp_(0, 1)
    return images.detach()


def invert_activations(own_activations: Tensor, own_images: Tensor, seen: Tensor, steps: int) -> Tensor:
    """Train a decoder on the observer's own images, and apply it to the activations `seen` (He et al. 2019)."""
    targets, mean, deviation = own_images.flatten(1), own_activations.mean(0), own_activations.std()
    decoder = nn.Sequential(nn.Linear(seen.shape[1], 512), nn.ReLU(), nn.Linear(512, targets.shape[1]), nn.Sigmoid())
    optimizer = torch.optim.Adam(decoder.parameters(), 0.002)
    for batch in torch.randint(len(targets), (steps, 64)):
        optimizer.zero_grad()
        mse_loss(decoder((own_activations[batch] - mean) / deviation), targets[batch]).backward()
        optimizer.step()
    return decoder((seen - mean) / deviation).detach()


def scored(guesses: Tensor, private: Tensor, others: Tensor, paired: bool = False) -> Rebuilt:
    """others: the rest of the pool. paired: guess i is for private image i, and counts for no other."""
    guesses, private = guesses.flatten(1), private.flatten(1)
    mine, pool = (normalize(each - each.mean(1, keepdim=True)) for each in (guesses, torch.cat([private, others.flatten(1)])))
    correlations, places = mine @ pool.T, torch.arange(len(private))
    found = correlations.argmax(1) == places if paired else torch.isin(places, correlations.argmax(1))
    best = guesses if paired else guesses[correlations[:, : len(private)].argmax(0)]
    psnr = -10 * (best - private).square().mean(1).clamp(min=1e-10).log10()
    shown, originals = ([(255 * image).round().byte().numpy().tobytes() for image in each[:SHOWN]] for each in (best, private))
    return Rebuilt(float(found.double().mean()), float(psnr.mean()), shown, originals)

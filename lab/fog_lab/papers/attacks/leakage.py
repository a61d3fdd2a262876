"""A privacy experiment that measures how many of a node's training images an observer can reconstruct.

One attack (Geiping et al. 2020) uses the node's update: undefended, under secure aggregation, and under differential
privacy (DP) that protects either a row or a whole node. The other (He et al. 2019) uses the activations that the node
sends at the cut point of split learning, which is the method `fcddt`.

It also holds two published attacks that reconstruct a node's private training images, and a score for their success.

The privacy experiment applies them to what an observer receives: a model update, or the activations of split learning.
Pixels are in [0, 1].
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from random import Random
from statistics import fmean
from typing import Any, Final

import numpy as np
import torch
from msgspec import Struct
from torch import Tensor, nn
from torch.nn.functional import cosine_similarity, cross_entropy, mse_loss, normalize

from fog_common.privacy.ledger import MemoryLedgerStore
from fog_common.runtime.checkpoints.task_log import MemoryLog
from fog_lab.papers.attacks.secure_sum import SecureSum
from fog_lab.papers.backend import load_dataset_cached, open_backend
from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    ImageGallery,
    format_verdict,
    setting_of,
    summary_row,
)
from fog_learning.compression.codecs.activations import decode_rows, encode_rows
from fog_learning.core.arrays import Arrays
from fog_learning.core.torch_weights import as_arrays, as_weights
from fog_learning.job.compression_scheme import Scheme
from fog_learning.privacy.guard import PrivacyGuard
from fog_learning.privacy.secrets import NodeSecrets
from fog_learning.protocols.secure.channel import SumUnmasked
from fog_learning.protocols.secure.messages import MaskedUpdate
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.training.dp.sgd import require_opacus
from fog_learning.validation.job_reader import job_from
from fog_sim.local import run_local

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


NO_DEFENCE, MASKED, DP_PER_ROW = "no defence", "secure aggregation: its masked update", "DP per row, ε 3"
SECURE_SUMS: Final = {f"secure aggregation: the sum of {nodes}": nodes for nodes in (3, 10, 32)}
DP_PER_NODE: Final = "DP per node, ε 3: the model of 3"
NODES_BY_SCENARIO: Final = {NO_DEFENCE: 1, MASKED: 3, **SECURE_SUMS, DP_PER_ROW: 1, DP_PER_NODE: 3}
"""The number of nodes that train in each scenario. A scenario is named after what the observer sees."""
CODECS: Final = {
    "plain": None,
    "quantize 8": Scheme("quantize", 8),
    "quantize 2": Scheme("quantize", 2),
    "topk 0.05": Scheme("topk", 0.05),
}
"""The ways to compress the activations: not at all, to 8 or 2 bits, or to their largest 5 %."""
CUTS: Final = ("c1", "c2", "f1", "f2")
"""The cut points, each named after the last layer of LeNet-5 on the node: c is convolutional, f fully connected."""
PIXEL_MEAN, PIXEL_STD = 33.32, 78.57
"""The statistics of MNIST's pixels, on a scale from 0 to 255."""


def _standardise(images: Tensor) -> Tensor:
    return (255 * images - PIXEL_MEAN) / PIXEL_STD


def _flatten(arrays: Arrays) -> Tensor:
    """Concatenate the arrays into one vector, in the order that a masked update uses."""
    return torch.from_numpy(np.concatenate([arrays[name].ravel() for name in sorted(arrays)]))


class CuriousObserver(Struct, frozen=True, kw_only=True):
    """An honest-but-curious attacker, which follows the protocol and studies what it receives.

    At a cut point it trains a decoder on `own_images` images of its own, and attacks `cut_images` private ones.
    """

    batch_size: int = 8
    matching_steps: int = 1500
    decoder_steps: int = 1500
    training_rounds: int = 20
    own_images: int = 9500
    cut_images: int = 500

    def _job(self, seed: int, rows: int | None, **sections: Any) -> dict[str, Any]:
        return {
            "name": "leakage",
            "data": {"name": "mnist", "train_limit": rows, "scale": {"shift": [PIXEL_MEAN], "divide": [PIXEL_STD]}},
            "seed": seed,
            **sections,
        }

    def reconstruct_from_update(self, scenario: str, seed: int) -> ReconstructionScore:
        """Rebuild the images of the first node. From a sum, the observer rebuilds those of all its nodes."""
        slots = range(NODES_BY_SCENARIO[scenario])
        max_nodes = max(NODES_BY_SCENARIO.values())
        privacy = {}
        if scenario in (DP_PER_ROW, DP_PER_NODE):
            privacy["dp"] = {"epsilon": 3, "unit": "row" if scenario == DP_PER_ROW else "node"}
        sections = {
            "method": {"name": "fedavg", "local_steps": 1},
            "model": {"name": "mlp"},
            "train": {"rounds": 1, "batch_size": self.batch_size},
        }
        job = job_from(self._job(seed, max_nodes * self.batch_size, privacy=privacy, **sections))
        backend = TorchBackend(job, {}, max_nodes, device="cpu", threads=1, read=load_dataset_cached)
        initial_weights = backend.initial_arrays()
        secrets = NodeSecrets(job.name, Random(seed).randbytes)

        def run(op: str, inputs: dict[str, Any], **params: Any) -> Arrays:
            """Run the tensor computation named `op` through a PrivacyGuard, which applies any DP of the job."""
            guard = PrivacyGuard(job, backend, len(slots), secrets, lambda name: MemoryLog(), MemoryLedgerStore())
            return as_arrays(guard.run(op, "", inputs, params)[0]["weights"])

        trained_weights = [
            run("train", {"weights": as_weights(initial_weights)}, slot=slot, round=1, steps=1) for slot in slots
        ]
        observed = _flatten(initial_weights) - _flatten(trained_weights[0])
        if scenario == DP_PER_NODE:
            # "like" gives the model from which the updates started.
            inputs = {"like": initial_weights, **{f"add{slot}": trained_weights[slot] for slot in slots}}
            noisy_model = run("combine", inputs, updates=len(slots), rule="clipped", byzantine=0)
            observed = _flatten(initial_weights) - _flatten(noisy_model)
        elif len(slots) > 1:
            # Run secure aggregation. Its messages and result hold references to tensors, which are in `secure.values`.
            secure = SecureSum(initial_weights, [(update, self.batch_size) for update in trained_weights], seed=seed)
            unmasked = secure.run()
            assert isinstance(unmasked, SumUnmasked)
            observed = _flatten(initial_weights) - _flatten(secure.values[unmasked.weights])
            if scenario == MASKED:
                masked = next(send.message.masked for _, send in secure.sent if isinstance(send.message, MaskedUpdate))
                # The message encodes trained minus initial weights, and the gradient points the other way.
                observed = -torch.from_numpy(secure.values[masked]["values"].astype(np.float32))
                slots = slots[:1]
        module = backend.models.build_module()
        private_images = backend.rows.train(0).unscaled_inputs(slice(None)) / 255
        parameters = [parameter for _, parameter in sorted(module.named_parameters())]
        labels = torch.cat([backend.rows.train(slot).y for slot in slots])
        torch.manual_seed(seed)
        reconstructions = match_gradient(
            lambda images: module(_standardise(images)),
            parameters,
            observed,
            labels,
            private_images.shape[1:],
            self.matching_steps,
        )
        test_images = backend.rows.test().unscaled_inputs(slice(None)) / 255
        # An image counts as identified if a reconstruction resembles it more than any other private or test image.
        return score_reconstructions(reconstructions, private_images, test_images)

    def reconstruct_from_activations(self, cut: str, codec: str, seed: int) -> ReconstructionScore:
        """Rebuild training images from the activations that a node sends to the server."""
        backend, weights = _train_split_model(self, seed)
        front_blocks = backend.models.build_module(0, CUTS.index(cut) + 1)
        front_blocks.load_state_dict({name: weights[name] for name in front_blocks.state_dict()})
        training = backend.rows.train(0).unscaled_inputs(slice(self.cut_images + self.own_images)) / 255
        auxiliary_images = backend.rows.test().unscaled_inputs(slice(self.own_images)) / 255
        private_images = training[: self.cut_images]

        def sent_activations(images: Tensor) -> Tensor:
            with torch.no_grad():
                activations = front_blocks(_standardise(images)).flatten(1)
            scheme = CODECS[codec]
            if scheme is None:
                return activations
            encoded = encode_rows(activations.numpy(), scheme)
            if encoded is None:
                return activations
            return torch.from_numpy(decode_rows(encoded, activations.shape[1], scheme))

        torch.manual_seed(seed)
        reconstructions = invert_activations(
            sent_activations(auxiliary_images), auxiliary_images, sent_activations(private_images), self.decoder_steps
        )
        # `paired` means that reconstruction i can identify only private image i.
        return score_reconstructions(reconstructions, private_images, training[self.cut_images :], paired=True)


@lru_cache(maxsize=1)
def _train_split_model(observer: CuriousObserver, seed: int) -> tuple[Any, Any]:
    """Train an `fcddt` job on two nodes, and return its backend and weights, which do not depend on the cut."""
    sections = {
        "method": {"name": "fcddt"},
        "model": {"name": "lenet5"},
        "train": {"rounds": observer.training_rounds},
        "evaluation": {"where": "none"},
    }
    run = run_local(job_from(observer._job(seed, None, **sections)), 2, open_backend)
    return run.backend, run.weights


def run(settings: ExperimentSettings, observer: CuriousObserver | None = None) -> ExperimentOutcome:
    require_opacus()
    if observer is None:
        observer = CuriousObserver(matching_steps=400, decoder_steps=300) if settings.quick else CuriousObserver()
    seeds = settings.seed_range(full=3, quick=1)
    updates = settings.run_per_seed(
        {scenario: partial(observer.reconstruct_from_update, scenario) for scenario in NODES_BY_SCENARIO},
        seeds,
        "updates",
    )
    cuts = settings.run_per_seed(
        {
            f"cut after {cut}, {codec}": partial(observer.reconstruct_from_activations, cut, codec)
            for cut in CUTS
            for codec in CODECS
        },
        seeds,
        "cuts",
    )
    outcome = ExperimentOutcome(
        setting=setting_of(observer, seeds),
        assumptions=[
            (
                "An update is one step of an untrained MLP, and the observer knows the labels. "
                "That is the easiest case; more steps and rows leak less."
            ),
            (
                "At a cut, the observer knows the node's blocks of a trained LeNet-5, "
                "and has the test images to train a decoder on."
            ),
            (
                "An image is identified if a reconstruction correlates more with it than with any other of "
                "about 10 000 images."
            ),
            "A failed attack proves nothing, because a better one may exist. Only ε is a bound.",
        ],
        simulated=["Training, masks, noise and codecs are the product's own. Their secrets follow from the seed."],
    )
    identified_percent = {}
    for name, title, results in (
        ("updates", "Rebuilt from one round", updates),
        ("cuts", "Rebuilt from activations", cuts),
    ):
        for scenario_name, runs in results.items():
            identified = [100 * score.identified for score in runs]
            identified_percent[scenario_name] = fmean(identified)
            outcome.rows += [
                summary_row(scenario_name, "identified", identified, "%"),
                summary_row(scenario_name, "PSNR", [score.psnr_db for score in runs], "dB"),
            ]
        images = {scenario_name: runs[0].images for scenario_name, runs in results.items()}
        originals = next(iter(results.values()))[0].originals
        outcome.plots.append(ImageGallery(name, title, {"the node's images": originals, **images}))
    claims = {
        "a plain update gives most of its images away": (NO_DEFENCE, True),
        "a masked update gives none away": (MASKED, False),
        "an update with noise per row gives none away": (DP_PER_ROW, False),
        "an early cut gives most images away, even at 2 bits": ("cut after c1, quantize 2", True),
    }
    outcome.findings = [
        format_verdict(
            claim,
            identified_percent[scenario_name] > 50 if leaks else not identified_percent[scenario_name],
            f"{identified_percent[scenario_name]:.0f} % identified",
        )
        for claim, (scenario_name, leaks) in claims.items()
    ]
    return outcome

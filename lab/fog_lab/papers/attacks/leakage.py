"""What leaks: a node's images, rebuilt from its update without and with each defence, and from the activations at a cut of fcddt."""

from __future__ import annotations

from functools import lru_cache, partial
from random import Random
from typing import Any, Final

import numpy as np
import torch
from msgspec import Struct
from msgspec.structs import asdict
from torch import Tensor

from fog_common.privacy.ledger import MemoryLedgers
from fog_common.runtime.checkpoints.task_log import MemoryLog
from fog_lab.papers.attacks.leakage_attacks import Rebuilt, invert_activations, match_gradient, scored
from fog_lab.papers.backend import open_ops, read_once
from fog_lab.papers.base import ExperimentSettings, Gallery, Outcome, TableRow, held, mean_std
from fog_lab.testbed.secure_sum import SecureSum
from fog_learning.compression.codecs.activations import decode_rows, encode_rows
from fog_learning.core.arrays import Arrays
from fog_learning.core.torch_weights import as_arrays, as_weights
from fog_learning.job.compression_scheme import Scheme
from fog_learning.privacy.guard import PrivacyGuard
from fog_learning.privacy.secrets import NodeSecrets
from fog_learning.protocols.secure.channel import Opened
from fog_learning.protocols.secure.messages import MaskedUpdate
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.training.dp.sgd import require_opacus
from fog_learning.validation.job_reader import job_from
from fog_sim.local import run_local

PLAIN, MASKED, PER_ROW = "no defence", "secure aggregation: its masked update", "DP per row, ε 3"
SUMS: Final = {f"secure aggregation: the sum of {nodes}": nodes for nodes in (3, 10, 32)}
PER_NODE: Final = "DP per node, ε 3: the model of 3"
VIEWS: Final = {PLAIN: 1, MASKED: 3, **SUMS, PER_ROW: 1, PER_NODE: 3}
"""What the observer sees -> the nodes that train."""
CODECS: Final = {"plain": None, "quantize 8": Scheme("quantize", 8), "quantize 2": Scheme("quantize", 2), "topk 0.05": Scheme("topk", 0.05)}
CUTS: Final = ("c1", "c2", "f1", "f2")
"""The last block of LeNet-5 that stays on the node."""
SHIFT, DIVIDE = 33.32, 78.57


def _scaled(images: Tensor) -> Tensor:
    return (255 * images - SHIFT) / DIVIDE


def _flat(arrays: Arrays) -> Tensor:
    """In the order of a masked update."""
    return torch.from_numpy(np.concatenate([arrays[name].ravel() for name in sorted(arrays)]))


class Observer(Struct, frozen=True, kw_only=True):
    """Follows the protocol, and studies what it receives."""

    batch_size: int = 8
    matching_steps: int = 1500
    decoder_steps: int = 1500
    training_rounds: int = 20
    own_images: int = 9500
    cut_images: int = 500

    def _job(self, seed: int, rows: int | None, **sections: Any) -> dict[str, Any]:
        return {
            "name": "leakage",
            "data": {"name": "mnist", "train_limit": rows, "scale": {"shift": [SHIFT], "divide": [DIVIDE]}},
            "seed": seed,
            **sections,
        }

    def from_update(self, view: str, seed: int) -> Rebuilt:
        """Rebuild the images of slot 0. From a sum, the observer rebuilds those of all its nodes."""
        slots, most = range(VIEWS[view]), max(VIEWS.values())
        privacy = {"dp": {"epsilon": 3, "unit": "row" if view == PER_ROW else "node"}} if view in (PER_ROW, PER_NODE) else {}
        sections = {"method": {"name": "fedavg", "local_steps": 1}, "model": {"name": "mlp"}, "train": {"rounds": 1, "batch_size": self.batch_size}}
        job = job_from(self._job(seed, most * self.batch_size, privacy=privacy, **sections))
        backend = TorchBackend(job, {}, most, device="cpu", threads=1, read=read_once)
        first, secrets = backend.first_arrays(), NodeSecrets(job.name, Random(seed).randbytes)

        def run(op: str, inputs: dict[str, Any], **numbers: Any) -> Arrays:
            guard = PrivacyGuard(job, backend, len(slots), secrets, lambda name: MemoryLog(), MemoryLedgers())
            return as_arrays(guard.run(op, "", inputs, numbers)[0]["weights"])

        updates = [run("train", {"weights": as_weights(first)}, slot=slot, round=1, steps=1) for slot in slots]
        seen = _flat(first) - _flat(updates[0])
        if view == PER_NODE:
            inputs = {"like": first, **{f"add{slot}": updates[slot] for slot in slots}}
            seen = _flat(first) - _flat(run("combine", inputs, updates=len(slots), rule="clipped", byzantine=0))
        elif len(slots) > 1:
            secure = SecureSum(first, [(each, self.batch_size) for each in updates], seed=seed)
            opened = secure.run()
            assert isinstance(opened, Opened)
            seen = _flat(first) - _flat(secure.values[opened.weights])
            if view == MASKED:
                masked = next(send.message.masked for _, send in secure.sent if isinstance(send.message, MaskedUpdate))
                seen, slots = -torch.from_numpy(secure.values[masked]["values"].astype(np.float32)), slots[:1]
        module, private = backend.models.built(), backend.rows.train(0).stored(slice(None)) / 255
        parameters, labels = [each for _, each in sorted(module.named_parameters())], torch.cat([backend.rows.train(slot).y for slot in slots])
        torch.manual_seed(seed)
        guesses = match_gradient(lambda images: module(_scaled(images)), parameters, seen, labels, private.shape[1:], self.matching_steps)
        return scored(guesses, private, backend.rows.test().stored(slice(None)) / 255)

    def from_cut(self, cut: str, codec: str, seed: int) -> Rebuilt:
        """Rebuild training images from what a node sends up."""
        backend, weights = _trained(self, seed)
        lower = backend.models.built(0, CUTS.index(cut) + 1)
        lower.load_state_dict({name: weights[name] for name in lower.state_dict()})
        training = backend.rows.train(0).stored(slice(self.cut_images + self.own_images)) / 255
        own, private = backend.rows.test().stored(slice(self.own_images)) / 255, training[: self.cut_images]

        def sent(images: Tensor) -> Tensor:
            with torch.no_grad():
                rows = lower(_scaled(images)).flatten(1)
            if (scheme := CODECS[codec]) is None or (coded := encode_rows(rows.numpy(), scheme)) is None:
                return rows
            return torch.from_numpy(decode_rows(coded, rows.shape[1], scheme))

        torch.manual_seed(seed)
        return scored(invert_activations(sent(own), own, sent(private), self.decoder_steps), private, training[self.cut_images :], paired=True)


@lru_cache(maxsize=1)
def _trained(observer: Observer, seed: int) -> tuple[Any, Any]:
    """(backend, weights) of a job of fcddt. Its model is the same wherever it is cut."""
    sections = {
        "method": {"name": "fcddt"},
        "model": {"name": "lenet5"},
        "train": {"rounds": observer.training_rounds},
        "evaluation": {"where": "none"},
    }
    run = run_local(job_from(observer._job(seed, None, **sections)), 2, open_ops)
    return run.backend, run.weights


def run(settings: ExperimentSettings, observer: Observer | None = None) -> Outcome:
    """observer: for tests."""
    require_opacus()
    observer = observer or (Observer(matching_steps=400, decoder_steps=300) if settings.quick else Observer())
    seeds = settings.repeat(full=3, quick=1)
    updates = settings.by_seed({view: partial(observer.from_update, view) for view in VIEWS}, seeds, "updates")
    cuts = settings.by_seed({f"cut after {cut}, {codec}": partial(observer.from_cut, cut, codec) for cut in CUTS for codec in CODECS}, seeds, "cuts")
    outcome = Outcome(
        setting=asdict(observer) | {"seeds": list(seeds)},
        assumptions=[
            "An update is one step of an untrained MLP, and the observer knows the labels. That is the easiest case; more steps and rows leak less.",
            "At a cut, the observer knows the node's blocks of a trained LeNet-5, and has the test images to train a decoder on.",
            "An image is identified if a reconstruction correlates more with it than with any other of about 10 000 images.",
            "A failed attack proves nothing, because a better one may exist. Only ε is a bound.",
        ],
        simulated=["Training, masks, noise and codecs are the product's own. Their secrets follow from the seed."],
    )
    share = {}
    for name, title, results in (("updates", "Rebuilt from one round", updates), ("cuts", "Rebuilt from activations", cuts)):
        for row, runs in results.items():
            share[row], spread = mean_std([100 * each.identified for each in runs])
            psnr, std = mean_std([each.psnr_db for each in runs])
            outcome.rows += [
                TableRow(row=row, column="identified", ours=share[row], std=spread, unit="%"),
                TableRow(row=row, column="PSNR", ours=psnr, std=std, unit="dB"),
            ]
        images = {row: runs[0].images for row, runs in results.items()}
        outcome.plots.append(Gallery(name, title, {"the node's images": next(iter(results.values()))[0].originals, **images}))
    claims = {
        "a plain update gives most of its images away": (PLAIN, True),
        "a masked update gives none away": (MASKED, False),
        "an update with noise per row gives none away": (PER_ROW, False),
        "an early cut gives most images away, even at 2 bits": ("cut after c1, quantize 2", True),
    }
    outcome.findings = [
        held(what, share[row] > 50 if leaks else not share[row], f"{share[row]:.0f} % identified") for what, (row, leaks) in claims.items()
    ]
    return outcome

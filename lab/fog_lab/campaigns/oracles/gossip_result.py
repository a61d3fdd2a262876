"""The test oracle of gossip's result: the mean of the last models of the peers that the status names, weighted by their examples."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from itertools import product
from typing import Any, Final

import numpy as np

from fog_learning.core.arrays import Array
from fog_learning.core.backend import OpResult

TOLERANCE: Final = 1e-6
RECENT: Final = 6
"""Models of a peer to which a crash, or a skipped round, can take it."""


def flat(model: Any) -> Array:
    """All values of a model, which is a list of numbers or arrays by name."""
    parts = [model[name] for name in sorted(model)] if isinstance(model, Mapping) else [model]
    return np.concatenate([np.ravel(each) for each in parts]).astype(float)


def scores(model: Any) -> dict[str, float]:
    """An evaluation that tells models apart."""
    return {"accuracy": float(np.abs(flat(model)).sum() % 1.0), "loss": 0.5}


class LastModels:
    """Records what the peers' ops give, and nothing that the observer computes."""

    def __init__(self) -> None:
        self._mixed: dict[str, Array] = {}
        """Peer -> its model after its newest exchange."""
        self._recent: dict[str, deque[Array]] = defaultdict(lambda: deque(maxlen=RECENT))
        self._examples: dict[str, float] = {}

    def ran(self, op: str, task: str, result: OpResult) -> None:
        outputs, numbers = result
        if op in ("train", "settle"):
            self._recent[task].append(flat(outputs["weights"]))
        if op == "train":
            self._examples[task] = numbers["examples"]
        if op == "settle":
            self._mixed[task] = self._recent[task][-1]

    def violations(self, status: Mapping[str, Any], result: Any, evaluate: Callable[[Any], Mapping[str, float]] = scores) -> list[str]:
        """Compare the result of a finished job with the peers' models. status: as fogctl prints it. evaluate: gives the metrics of a model."""
        parts = {f"peer-{each['slot']}": each["part"] for each in status.get("peer_models", ())}
        found = [f"the result lacks the model of {peer} as {part}" for peer, part in parts.items() if part in ("silent", "refused")]
        held = [peer for peer, part in parts.items() if part == "averaged"]
        if not held or not self._examples.keys() >= set(held):
            return [*found, f"the result is said to hold the models of {held}, and {sorted(self._examples)} have trained"]
        if not self._is_mean(flat(result), held, unfinished=len(parts) - status["history"][-1]["updates"]):
            found.append(f"the result is not the weighted mean of the last models of {held}")
        if status["spec"]["evaluation"]["where"] != "none":
            right = {name: value for name, value in evaluate(result).items() if name != "loss"}
            said = {name: status["metrics"].get(name, np.nan) for name in right}
            found += [] if np.allclose([*said.values()], [*right.values()], 0, TOLERANCE) else [f"the result has {right}, and the status says {said}"]
        return found

    def _is_mean(self, result: Array, held: list[str], unfinished: int) -> bool:
        """unfinished: so many peers did not finish the last round, and may have another recent model than that of their newest exchange."""
        examples = [self._examples[peer] for peer in held]
        for models in product(*(reversed(self._recent[peer]) for peer in held)):
            others = sum(model is not self._mixed.get(peer) for peer, model in zip(held, models, strict=True))
            if others <= unfinished and np.abs(np.average(models, axis=0, weights=examples) - result).max() <= TOLERANCE:
                return True
        return False

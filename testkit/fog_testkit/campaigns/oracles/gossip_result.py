"""The test oracle that checks the result of gossip learning after a simulation with injected faults.

Each peer has its own model, and an observer task collects them at the end. The result must be the mean of the last
models of the peers that the job's status names, weighted by their examples.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from itertools import product
from typing import Any, Final

import numpy as np

from fog_learning.core.arrays import Array
from fog_learning.core.backend import OpResult

TOLERANCE: Final = 1e-6
MAX_RECENT_MODELS: Final = 6
"""How many recent models of a peer are kept, since a crash or a skipped round can leave it with any of them."""


def flatten(model: Any) -> Array:
    """Return a model's values as one vector. The model is a list of numbers, or a mapping of arrays."""
    parts = [model[name] for name in sorted(model)] if isinstance(model, Mapping) else [model]
    return np.concatenate([np.ravel(part) for part in parts]).astype(float)


def fingerprint_metrics(model: Any) -> dict[str, float]:
    """Return evaluation metrics that tell different models apart."""
    return {"accuracy": float(np.abs(flatten(model)).sum() % 1.0), "loss": 0.5}


class GossipResultOracle:
    """Records the outputs of the peers' ops (named tensor computations), and trusts nothing that the observer computes.

    The op `train` gives a peer's model after local training, and `settle` its model after an exchange with neighbours.
    """

    def __init__(self) -> None:
        self._mixed: dict[str, Array] = {}
        """Peer -> its model after its newest exchange."""
        self._recent: dict[str, deque[Array]] = defaultdict(lambda: deque(maxlen=MAX_RECENT_MODELS))
        self._examples: dict[str, float] = {}

    def record_op(self, op: str, task: str, result: OpResult) -> None:
        outputs, metrics = result
        if op in ("train", "settle"):
            self._recent[task].append(flatten(outputs["weights"]))
        if op == "train":
            self._examples[task] = metrics["examples"]
        if op == "settle":
            self._mixed[task] = self._recent[task][-1]

    def violations(
        self,
        status: Mapping[str, Any],
        result: Any,
        evaluate: Callable[[Any], Mapping[str, float]] = fingerprint_metrics,
    ) -> list[str]:
        """Compare a finished job's result with the peers' models. `evaluate` returns the metrics of a model."""
        # A peer is named after its slot, the number of its part of the data. "part" says what became of its model:
        # "silent" if it did not arrive in time, and "refused" if it was invalid.
        peer_outcomes = {f"peer-{model['slot']}": model["part"] for model in status.get("peer_models", ())}
        violations = [
            f"the result lacks the model of {peer} as {outcome}"
            for peer, outcome in peer_outcomes.items()
            if outcome in ("silent", "refused")
        ]
        averaged_peers = [peer for peer, outcome in peer_outcomes.items() if outcome == "averaged"]
        if not averaged_peers or not self._examples.keys() >= set(averaged_peers):
            return [
                *violations,
                f"the result is said to hold the models of {averaged_peers}, and {sorted(self._examples)} have trained",
            ]
        # A round's "updates" is the number of peers that finished it.
        unfinished_count = len(peer_outcomes) - status["history"][-1]["updates"]
        if not self._is_mean(flatten(result), averaged_peers, unfinished_count):
            violations.append(f"the result is not the weighted mean of the last models of {averaged_peers}")
        if status["spec"]["evaluation"]["where"] != "none":
            expected = {name: value for name, value in evaluate(result).items() if name != "loss"}
            reported = {name: status["metrics"].get(name, np.nan) for name in expected}
            if not np.allclose([*reported.values()], [*expected.values()], rtol=0, atol=TOLERANCE):
                violations.append(f"the result has {expected}, and the status says {reported}")
        return violations

    def _is_mean(self, result: Array, averaged_peers: list[str], unfinished_count: int) -> bool:
        """Whether the result is the weighted mean of one recent model from each peer.

        `unfinished_count` peers did not finish the last round, so up to that many may contribute a model other than the
        one from their newest exchange.
        """
        examples = [self._examples[peer] for peer in averaged_peers]
        for models in product(*(reversed(self._recent[peer]) for peer in averaged_peers)):
            other_model_count = sum(
                model is not self._mixed.get(peer) for peer, model in zip(averaged_peers, models, strict=True)
            )
            if (
                other_model_count <= unfinished_count
                and np.abs(np.average(models, axis=0, weights=examples) - result).max() <= TOLERANCE
            ):
                return True
        return False

"""Records which peers' models an evaluation or a job's result came from, in methods such as gossip.

In such a method each peer has its own model, and the result is a mean of those that could be collected. The records of
rounds and results can only carry float metrics, so these facts are encoded as metrics.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, get_args

from fog_common.runtime.machine import Metrics
from fog_common.wire.api.slots import PeerModelOutcome
from fog_learning.core.evaluation.evaluation_sums import is_number_in_range

PEER_SLOT_KEY, PEER_ROUND_KEY = "peer/slot", "peer/round"
"""The metrics that say whose model alone a round has evaluated, and up to which round that model had trained."""
SLOTS_PER_VALUE: Final = 48
"""How many slots one metric `OUTCOME/INDEX` covers, with one bit each. A float holds that many bits exactly."""


def encode_single_peer(slot: int, trained_round: int) -> Metrics:
    """Return the metrics that mark a round's evaluation as that of one peer's model."""
    return {PEER_SLOT_KEY: float(slot), PEER_ROUND_KEY: float(trained_round)}


def decode_single_peer(metrics: Metrics) -> tuple[int, int] | None:
    """Return the (slot, round) of the model that a round evaluated, or None unless it was a single peer's."""
    if not all(is_number_in_range(metrics.get(name), 0.0, 2.0**32) for name in (PEER_SLOT_KEY, PEER_ROUND_KEY)):
        return None
    return int(metrics[PEER_SLOT_KEY]), int(metrics[PEER_ROUND_KEY])


def encode_peer_parts(parts: Mapping[int, PeerModelOutcome]) -> Metrics:
    """Return the metrics of a result that say what became of each slot's model.

    `parts` maps each slot to its outcome, such as "averaged" (it is in the result) or "away" (its node was offline).
    """
    metrics: Metrics = {}
    for slot, outcome in sorted(parts.items()):
        name = f"{outcome}/{slot // SLOTS_PER_VALUE}"
        metrics[name] = metrics.get(name, 0.0) + 2.0 ** (slot % SLOTS_PER_VALUE)
    return metrics


def decode_peer_parts(metrics: Metrics, slots: Iterable[int]) -> dict[int, PeerModelOutcome]:
    """Return what became of the models of these slots. A slot that the metrics do not name was "away".

    The dict is empty unless the job's result is a mean of peers' models.
    """

    def has_outcome(slot: int, outcome: PeerModelOutcome) -> bool:
        bits = metrics.get(f"{outcome}/{slot // SLOTS_PER_VALUE}", 0.0)
        return is_number_in_range(bits, 0.0, 2.0**SLOTS_PER_VALUE) and bool((int(bits) >> (slot % SLOTS_PER_VALUE)) & 1)

    outcomes: dict[int, PeerModelOutcome] = {
        slot: next((outcome for outcome in get_args(PeerModelOutcome) if has_outcome(slot, outcome)), "away")
        for slot in slots
    }
    return outcomes if "averaged" in outcomes.values() else {}

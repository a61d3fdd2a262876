"""Simulates a job with compressed ("coded") updates in which one trainer corrupts or invents its updates.

The server must either refuse or count each of them, and go on. The job must finish with every honest update in every
round, and with finite weights, which must also stay small if the aggregation clips updates.
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import Any, Final

import numpy as np

from bench.attacks.mutation import corrupt_bytes
from fog_learning.core.arrays import PAYLOAD_TENSOR, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_sim.costs import OpCosts, nominal_costs
from fog_sim.world import Simulation
from fog_testkit.campaigns.chaos import CODED, JOB
from fog_testkit.campaigns.oracles.vectors import BUFFER_NAME, VectorOracle

HOSTILE_TASK: Final = "trainer-0"
"""The trainer that forges. It has slot 0, which is the number of its part of the training data."""
COMPRESSION_SECTIONS: Final = (
    *(
        {"up": up}
        for up in ({"ternary": 0.1}, {"topk": 0.1}, {"quantize": 4}, {"quantize": 1}, {"lowrank": 2}, "float16", "sign")
    ),
    {"up": {"tcs": 0.2}, "down": "union"},
)
"""The job's `compression` settings, with codecs for the updates (`up`) and for the server's model (`down`)."""
ROUNDS: Final = 6
TIMEOUT_S: Final = 120.0


class ForgingBackend(VectorOracle):
    """Runs the real codecs on a tiny test model, but replaces the compressed updates of HOSTILE_TASK by forgeries.

    An op is a tensor computation that is requested by name. The op `code_update` compresses a trainer's update.
    """

    def __init__(self, seed: int, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._rng = random.Random(f"coded-{seed}")

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        if task == HOSTILE_TASK and op == "code_update":
            # The inputs "back0" … are its earlier updates, for error feedback. As forgeries, they would fail the op.
            inputs = {name: value for name, value in inputs.items() if not name.startswith("back")}
        outputs, metrics = super().run(op, task, inputs, params)
        if task == HOSTILE_TASK and op == "code_update":
            outputs["coded"] = self._forge_update(outputs["coded"])
        return outputs, metrics

    def _forge_update(self, honest_update: Arrays) -> Arrays:
        """Return a corrupted update, or less often a full model or an uncompressed, NaN or truncated update."""
        rng = self._rng
        zeros = 0 * self.form.flatten(self.form.template)
        match rng.randrange(10):
            case 0:
                return self.initial_arrays()
            case 1:
                return self.form.pack(zeros + 1, Scheme("none"))
            case 2:
                return Arrays({**honest_update, BUFFER_NAME: np.full(rng.choice((2, 3)), np.nan, np.float32)})
            case 3:
                return Arrays({PAYLOAD_TENSOR: honest_update[PAYLOAD_TENSOR][: rng.randrange(4)]})
        corrupted = corrupt_bytes(rng, honest_update[PAYLOAD_TENSOR].tobytes(), rng.randrange(1, 4))
        return Arrays({PAYLOAD_TENSOR: np.frombuffer(corrupted, np.uint8)})


def run_with_forged_updates(seed: int) -> list[str]:
    """Run the job, and return a sentence for each harm. The seed chooses codec, aggregation rule and forgeries."""
    section = COMPRESSION_SECTIONS[seed % len(COMPRESSION_SECTIONS)]
    is_odd_pass = seed // len(COMPRESSION_SECTIONS) % 2 == 1  # through the list of sections
    rule = "clipped" if is_odd_pass and section["up"] != "sign" else "mean"

    def backend(file: JobFile, slots: dict[str, int], roster_size: int) -> tuple[Any, OpCosts]:
        return ForgingBackend(seed, file, slots, roster_size), nominal_costs(file, 256)

    simulation = Simulation(CODED.nodes, CODED.fleet, backend, seed=seed)
    job = simulation.submit({**JOB, "train": {"rounds": ROUNDS}, "compression": section, "aggregation": rule})
    status = simulation.run(job, TIMEOUT_S)
    if status["state"] != "finished":
        return [f"{section}, {rule}: {status['state']} after {TIMEOUT_S:g} s: {status['line']}"]
    harm = [
        f"round {record['round']} lacks honest slots: {record['absent']}"
        for record in status["history"]
        if {*record["absent"]} - {0}
    ]
    max_weight = max(
        float(np.abs(tensor).max()) for tensor in Arrays.decode(simulation.coordinator.results[job]).values()
    )
    if not max_weight < (10.0 if rule == "clipped" else np.inf):
        harm.append(f"a final weight is {max_weight:g}")
    return [f"{section}, {rule}: {text}" for text in harm]

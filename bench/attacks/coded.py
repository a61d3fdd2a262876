"""A member of a compressed job whose updates are broken or made up, in virtual time. The server must refuse or count each, and go on."""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import Any, Final

import numpy as np

from bench.attacks.mutation import flipped
from fog_lab.campaigns.chaos import CODED, JOB
from fog_lab.campaigns.oracles.vectors import BUFFER, VectorBook
from fog_learning.core.arrays import CODE, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_sim.costs import Costs, nominal_costs
from fog_sim.world import Simulation

HOSTILE: Final = "trainer-0"
SECTIONS: Final = (
    *({"up": up} for up in ({"ternary": 0.1}, {"topk": 0.1}, {"quantize": 4}, {"quantize": 1}, {"lowrank": 2}, "float16", "sign")),
    {"up": {"tcs": 0.2}, "down": "union"},
)
ROUNDS: Final = 6
LIMIT_S: Final = 120.0


class Forger(VectorBook):
    def __init__(self, seed: int, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._dice = random.Random(f"coded-{seed}")

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        if task == HOSTILE and op == "code_update":
            inputs = {name: value for name, value in inputs.items() if not name.startswith("back")}  # its own forgeries would stop it
        outputs, gives = super().run(op, task, inputs, numbers)
        if task == HOSTILE and op == "code_update":
            outputs["coded"] = self._forged(outputs["coded"])
        return outputs, gives

    def _forged(self, honest: Arrays) -> Arrays:
        dice, zeros = self._dice, 0 * self.form.vector(self.form.like)
        match dice.randrange(10):
            case 0:
                return self.first_arrays()
            case 1:
                return self.form.pack(zeros + 1, Scheme("none"))
            case 2:
                return Arrays({**honest, BUFFER: np.full(dice.choice((2, 3)), np.nan, np.float32)})
            case 3:
                return Arrays({CODE: honest[CODE][: dice.randrange(4)]})
        return Arrays({CODE: np.frombuffer(flipped(dice, honest[CODE].tobytes(), dice.randrange(1, 4)), np.uint8)})


def forged(seed: int) -> list[str]:
    """The harm of one member's forged updates, as sentences. The seed chooses codec, rule and forgeries."""
    section = SECTIONS[seed % len(SECTIONS)]
    rule = "clipped" if seed // len(SECTIONS) % 2 and section["up"] != "sign" else "mean"

    def backend(file: JobFile, slots: dict[str, int], roster_size: int) -> tuple[Any, Costs]:
        return Forger(seed, file, slots, roster_size), nominal_costs(file, 256)

    world = Simulation(CODED.nodes, CODED.fleet, backend, seed=seed)
    job = world.submit({**JOB, "train": {"rounds": ROUNDS}, "compression": section, "aggregation": rule})
    status = world.run(job, LIMIT_S)
    if status["state"] != "finished":
        return [f"{section}, {rule}: {status['state']} after {LIMIT_S:g} s: {status['line']}"]
    harm = [f"round {record['round']} lacks honest slots: {record['absent']}" for record in status["history"] if {*record["absent"]} - {0}]
    largest = max(float(np.abs(tensor).max()) for tensor in Arrays.decode(world.coordinator.results[job]).values())
    if not largest < (10.0 if rule == "clipped" else np.inf):
        harm.append(f"a final weight is {largest:g}")
    return [f"{section}, {rule}: {text}" for text in harm]

"""Fuzzes a simulated fleet with mutated messages from an outsider, a client that has no part in the job.

A FedAvg job first runs undisturbed, and its messages are recorded. It then runs again while mutated copies of them are
published, and must end with the same weights. The logic of coordinator, agents and workers runs in this process, so an
exception that would end one of their processes is caught here.
"""

from __future__ import annotations

import random
import traceback
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.attacks.corpus import Corpus, topic_with_sender
from bench.attacks.mutation import mutate_payload
from fog_sim.costs import OpCosts, nominal_costs
from fog_sim.interfaces import Port
from fog_sim.network import Connection
from fog_sim.world import Simulation
from fog_testkit.campaigns.chaos import SLOW, STAR

OUTSIDER: Final = "stranger"
BATCH_INTERVAL_S: Final = 0.05
"""The simulated seconds between two batches of messages."""
MESSAGES_PER_BATCH: Final = 8
ATTACK_S: Final = 12.0
"""The simulated time at which the attack ends. An unharmed job finishes soon after."""
TIMEOUT_S: Final = 60.0


class CleanRun(NamedTuple):
    """The messages and the final weights of an undisturbed run."""

    corpus: Corpus
    weights: bytes


def run_clean(seed: int) -> CleanRun:
    recorded: list[tuple[str, bytes]] = []

    def record_messages(simulation: Simulation) -> None:
        simulation.broker.on_message = lambda topic, payload: recorded.append((topic, payload))

    violations, weights = _run_job(seed, record_messages)
    assert not violations, violations
    return CleanRun(Corpus(recorded), weights)


def run_attacked(seed: int, clean_run: CleanRun) -> list[str]:
    """Repeat the run under attack, and return a sentence for each harm. The seed alone decides what is sent."""
    rng = random.Random(f"attack-{seed}")

    def attack(simulation: Simulation) -> None:
        connection = Connection(simulation.broker, Port(SLOW.link), lambda event: None)
        connection.start()

        def send_batch() -> None:
            for recorded in [clean_run.corpus.sample(rng) for _ in range(MESSAGES_PER_BATCH)]:
                connection.publish(topic_with_sender(recorded.topic, OUTSIDER), mutate_payload(rng, recorded.payload))
            if simulation.kernel.now < ATTACK_S:
                simulation.kernel.after(BATCH_INTERVAL_S, send_batch)

        simulation.kernel.after(0.5, send_batch)

    try:
        violations, weights = _run_job(seed, attack)
    except Exception as error:  # on a live fleet, this would have ended a process
        last_frame = traceback.extract_tb(error.__traceback__)[-1]
        return [f"{type(error).__name__}: {str(error)[:200]} ({Path(last_frame.filename).name}:{last_frame.lineno})"]
    if not violations and weights != clean_run.weights:
        return ["the final weights are not those of the run without the attack"]
    return violations


def _run_job(seed: int, prepare: Any) -> tuple[list[str], bytes]:
    """Call `prepare` with a new simulation, run the job, and return its violations and its final weights.

    STAR is the test scenario of a server with directly attached trainers. Its `book` makes an oracle, a backend that
    records all computations and afterwards verifies the result against them.
    """
    oracles: list[Any] = []

    def backend(file: Any, slots: dict[str, int], roster_size: int) -> tuple[Any, OpCosts]:
        oracles.append(STAR.book(file, slots, roster_size))
        return oracles[-1], nominal_costs(file, 256)

    simulation = Simulation(STAR.nodes, STAR.fleet, backend, seed=seed)
    prepare(simulation)
    job = simulation.submit(STAR.job)
    status = simulation.run(job, TIMEOUT_S)
    if status["state"] != "finished":
        return [f"{status['state']} after {TIMEOUT_S:g} s: {status['line']}"], b""
    weights = simulation.coordinator.results[job]
    return oracles[-1].verify(status, weights, range(STAR.slots)).violations, weights

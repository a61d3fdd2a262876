"""Mutated frames against the pure parts, in virtual time: a whole simulated fleet, whose cores raise into this process what they cannot take."""

from __future__ import annotations

import random
import traceback
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.attacks.corpus import Corpus, topic_with_sender
from bench.attacks.mutation import mutate_payload
from fog_lab.campaigns.chaos import SLOW, STAR
from fog_sim.costs import OpCosts, nominal_costs
from fog_sim.interfaces import Port
from fog_sim.network import Connection
from fog_sim.world import Simulation

OUTSIDER: Final = "stranger"
BATCH_INTERVAL_S: Final = 0.05
"""Virtual seconds between two volleys."""
MESSAGES_PER_BATCH: Final = 8
ATTACK_S: Final = 12.0
"""Virtual seconds after which the attack is over; a job that is not harmed then ends soon."""
TIMEOUT_S: Final = 60.0


class CleanRun(NamedTuple):
    """A run that nobody disturbs: its messages and its final weights."""

    corpus: Corpus
    weights: bytes


def run_clean(seed: int) -> CleanRun:
    recorded: list[tuple[str, bytes]] = []
    violations, weights = _run_job(
        seed, lambda simulation: setattr(simulation.broker, "on_message", lambda *message: recorded.append(message))
    )
    assert not violations, violations
    return CleanRun(Corpus(recorded), weights)


def run_attacked(seed: int, clean_run: CleanRun) -> list[str]:
    """What an outsider's volleys did to the same run, as sentences. The seed alone decides what is sent."""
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
    except Exception as error:  # a core that raises would end its process
        last_frame = traceback.extract_tb(error.__traceback__)[-1]
        return [f"{type(error).__name__}: {str(error)[:200]} ({Path(last_frame.filename).name}:{last_frame.lineno})"]
    return violations or (
        [] if weights == clean_run.weights else ["the final weights are not those of the run without the attack"]
    )


def _run_job(seed: int, prepare: Any) -> tuple[list[str], bytes]:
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

"""Mutated frames against the pure parts, in virtual time: a whole simulated fleet, whose cores raise into this process what they cannot take."""

from __future__ import annotations

import random
import traceback
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.attacks.corpus import Corpus, as_sender
from bench.attacks.mutation import mutated
from fog_lab.campaigns.chaos import SLOW, STAR
from fog_sim.costs import Costs, nominal_costs
from fog_sim.interfaces import Port
from fog_sim.network import Connection
from fog_sim.world import Simulation

STRANGER: Final = "stranger"
EVERY_S: Final = 0.05
"""Virtual seconds between two volleys."""
VOLLEY: Final = 8
ATTACK_S: Final = 12.0
"""Virtual seconds after which the attack is over; a job that is not harmed then ends soon."""
AFTER_S: Final = 60.0


class Clean(NamedTuple):
    """A run that nobody disturbs: its messages and its final weights."""

    said: Corpus
    weights: bytes


def clean(seed: int) -> Clean:
    said: list[tuple[str, bytes]] = []
    found, weights = _play(seed, lambda world: setattr(world.broker, "on_message", lambda *message: said.append(message)))
    assert not found, found
    return Clean(Corpus(said), weights)


def attacked(seed: int, before: Clean) -> list[str]:
    """What an outsider's volleys did to the same run, as sentences. The seed alone decides what is sent."""
    dice = random.Random(f"attack-{seed}")

    def attack(world: Simulation) -> None:
        line = Connection(world.broker, Port(SLOW.link), lambda event: None)
        line.start()

        def volley() -> None:
            for said in [before.said.draw(dice) for _ in range(VOLLEY)]:
                line.publish(as_sender(said.topic, STRANGER), mutated(dice, said.payload))
            if world.kernel.now < ATTACK_S:
                world.kernel.after(EVERY_S, volley)

        world.kernel.after(0.5, volley)

    try:
        found, weights = _play(seed, attack)
    except Exception as error:  # a core that raises would end its process
        where = traceback.extract_tb(error.__traceback__)[-1]
        return [f"{type(error).__name__}: {str(error)[:200]} ({Path(where.filename).name}:{where.lineno})"]
    return found or ([] if weights == before.weights else ["the final weights are not those of the run without the attack"])


def _play(seed: int, begin: Any) -> tuple[list[str], bytes]:
    books: list[Any] = []

    def backend(file: Any, slots: dict[str, int], roster_size: int) -> tuple[Any, Costs]:
        books.append(STAR.book(file, slots, roster_size))
        return books[-1], nominal_costs(file, 256)

    world = Simulation(STAR.nodes, STAR.fleet, backend, seed=seed)
    begin(world)
    job = world.submit(STAR.job)
    status = world.run(job, AFTER_S)
    if status["state"] != "finished":
        return [f"{status['state']} after {AFTER_S:g} s: {status['line']}"], b""
    weights = world.coordinator.results[job]
    return books[-1].verify(status, weights, range(STAR.slots)).violations, weights

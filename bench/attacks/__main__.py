"""Mutated messages for minutes, from an outsider and from a member: against the pure parts in virtual time, and against a live fleet.

    python -m bench.attacks [--minutes 10] [--seed N] [--only simulated,outsider,member] [--jobs fedavg,fog-vertical,fog-d2d]

Nothing but wire errors may come of it: no process ends, none grows beyond a bound, the job goes on with the weights that follow from its
history, the member's own slot aside. Each volley has a seed, which is printed with what it broke. In virtual time the seed repeats all of it;
on the live fleet it repeats the changes, but not the recorded messages. Ends with 1 if anything broke.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import random
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from bench.attacks.coded import forged
from bench.attacks.corpus import Corpus, as_sender
from bench.attacks.fleet import JOBS, MEMBER, STRANGER
from bench.attacks.forging import as_said_by
from bench.attacks.mutation import mutated
from bench.attacks.siege import Siege
from bench.attacks.simulated import attacked, clean
from bench.attacks.someone import Heard
from fog_common.errors import WireError
from fog_common.wire import topics

VOLLEY: Final = 200
"""Messages between two looks at the fleet."""
SOON: Final = {"agent_options": {"drain_s": 3.0}, "coordinator_options": {"finish_s": 2.0}}
"""A member that held itself up is gone after this time."""
ATTACKERS: Final = {"outsider": STRANGER, "member": MEMBER}
"""Of live fleets, with the node whose credentials they use."""
KINDS: Final = ("simulated", *ATTACKERS)


def simulated(first: int, seconds: float) -> Iterator[str]:
    """One run after another in virtual time."""
    seed, until = first, time.monotonic() + seconds
    while time.monotonic() < until:
        yield from (f"simulated, seed {seed}: {text}" for text in attacked(seed, clean(seed)))
        yield from (f"compressed updates, seed {seed}: {text}" for text in forged(seed))
        seed += 1
    sys.stdout.write(f"simulated: seeds {first} to {seed - 1}\n")


def live(folder: Path, job: str, first: int, seconds: float, attackers: tuple[str, ...]) -> Iterator[str]:
    """Volleys at a live fleet with one honest job, a new one after harm. attackers: nodes whose credentials are used, one after another;
    seconds: for each, from the first volley."""
    seed = first
    with contextlib.ExitStack() as stack:
        siege: Siege | None = None
        for who in attackers:
            left = seconds
            while left > 0.0:
                siege = siege or stack.enter_context(Siege(folder / f"{job}-{seed}", JOBS[job], **SOON))
                said, began = recorded(siege, who), time.monotonic()
                seed, found = volleys(siege, said, who, seed, began + left)
                left -= time.monotonic() - began
                found = found or left_behind(siege, who, who == attackers[-1])
                if found:
                    yield f"{job}, {who}, seed {seed - 1}: {found}"
                    siege = None
                    stack.close()
    sys.stdout.write(f"{job}: {(seed - first) * VOLLEY} messages, seeds {first} to {seed - 1}\n")


def volleys(siege: Siege, said: Corpus, who: str, seed: int, until: float) -> tuple[int, str]:
    """One volley after another until that time or until there is harm; returns the next seed and the harm."""
    found = ""
    with contextlib.ExitStack() as stack:
        attacker = stack.enter_context(siege.attacker(who))
        own = siege.own(who) if who == MEMBER else None
        while time.monotonic() < until and not found:
            dice = random.Random(f"{who}-{seed}")
            own = own and own.but(view=siege.letter(siege.root)["view"])
            for number in range(seed * VOLLEY, (seed + 1) * VOLLEY):
                heard = said.draw(dice)
                with contextlib.suppress(ValueError):
                    attacker.say(as_sender(heard.topic, who), mutated(dice, as_said_by(who, heard.payload, own, number)))
            if not attacker.connected:  # the broker throws out who sends too much: he comes again
                attacker = stack.enter_context(siege.attacker(who))
            found = siege.harm() if who == STRANGER else "\n".join(siege.broken((MEMBER,)))
            seed += 1
    return seed, found


def left_behind(siege: Siege, who: str, last: bool) -> str:
    """Harm that shows when the attacker is gone: the job goes on without a member, and behind the last attacker it finishes."""
    found = ""
    if who == MEMBER:  # it could have held up its own slot by saying nothing at all
        siege.fleet.kill(MEMBER, signal.SIGTERM, 30.0)
        found = siege.harm(aside=MEMBER)
    if last and not found and siege.finish()["state"] != "finished":
        found = f"the job does not finish: {siege.status()['line']}"
    return found


def recorded(siege: Siege, who: str) -> Corpus:
    """What honest nodes said on topics that others may use too. Without the member's own frames: with those it changes its own slot's updates."""
    strange = {who, STRANGER}

    def useful(heard: Heard) -> bool:
        try:
            route = topics.parse(heard.topic)
        except WireError:
            return False
        return heard.payload != b"" and route.plane != "ctl" and route.sender not in strange and not route.kind.startswith("reply")

    siege.round_after(siege.status()["round"] + 5)
    return Corpus(heard for heard in siege.watcher.heard.copy() if useful(heard))


def campaign(folder: Path, seconds: float, seed: int, kinds: tuple[str, ...] = KINDS, jobs: tuple[str, ...] = tuple(JOBS)) -> list[str]:
    """All that broke. The kinds share the time, and the jobs that of the live ones. seconds: without the starts of fleets."""
    own, attackers = seconds / len(kinds), tuple(node for kind, node in ATTACKERS.items() if kind in kinds)
    runs = [simulated(seed, own)] if "simulated" in kinds else []
    runs += [live(folder, job, seed, own / len(jobs), attackers) for job in jobs if attackers]
    found = []
    for text in itertools.chain(*runs):
        sys.stdout.write(f"BROKEN {text}\n")
        sys.stdout.flush()
        found.append(text)
    return found


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.attacks", description=str(__doc__).splitlines()[0])
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=None, help="of the first volley; drawn if it is not given")
    parser.add_argument("--only", default=",".join(KINDS), help="kinds, which share the time, separated by commas")
    parser.add_argument("--jobs", default=",".join(JOBS), help="honest jobs, each with a live fleet of its own, separated by commas")
    options = parser.parse_args(arguments)
    seed = random.SystemRandom().randrange(1_000_000) if options.seed is None else options.seed
    sys.stdout.write(f"first seed {seed}\n")
    with tempfile.TemporaryDirectory(prefix="foglearn-attacks-") as folder:
        found = campaign(Path(folder), 60 * options.minutes, seed, tuple(options.only.split(",")), tuple(options.jobs.split(",")))
    sys.stdout.write(f"{len(found)} harmful volleys\n")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())

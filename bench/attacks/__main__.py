"""Fuzzes a simulated fleet and a live local one with mutated messages, and reports any harm.

    python -m bench.attacks [--minutes 10] [--seed N] [--only simulated,outsider,member] [--jobs JOB,...]

Messages are recorded from an honest job, mutated, and published with the credentials of a member (a node of that job)
or of an outsider (a node that has no part in it). Receivers may reject them, but nothing else may happen. No process
may end or grow beyond a bound, and the job must go on with the weights that follow from its history. Only the member's
own contribution to the job is exempt.

Each batch of messages (a "volley" in the output) has a seed, which is printed with the harm that it did. In the
simulator the seed reproduces everything. On a live fleet it reproduces the mutations, but not the recorded messages.
The exit code is 1 if there was any harm.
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

from bench.attacks.coded import run_with_forged_updates
from bench.attacks.corpus import Corpus, topic_with_sender
from bench.attacks.forging import rewrite_sender
from bench.attacks.harness import AttackHarness
from bench.attacks.mutation import mutate_payload
from bench.attacks.simulated import run_attacked, run_clean
from fog_common.errors import WireError
from fog_common.wire import topics
from fog_testkit.fleets.guarded import JOBS, MEMBER, OUTSIDER
from fog_testkit.raw_client import CapturedMessage

MESSAGES_PER_BATCH: Final = 200
"""The number of messages between two checks of the fleet."""
SHORT_TIMEOUT_OPTIONS: Final = {"agent_options": {"drain_s": 3.0}, "coordinator_options": {"finish_s": 2.0}}
"""Short timeouts, so that a member that has blocked itself with its forgeries is soon gone when it is stopped."""
ATTACKERS: Final = {"outsider": OUTSIDER, "member": MEMBER}
"""Maps each kind of attack on a live fleet to the node whose credentials it uses."""
ATTACK_KINDS: Final = ("simulated", *ATTACKERS)


def fuzz_simulated(first_seed: int, seconds: float) -> Iterator[str]:
    """Run simulated attacks with consecutive seeds for this long, and yield a line for each harm."""
    seed = first_seed
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        yield from (f"simulated, seed {seed}: {text}" for text in run_attacked(seed, run_clean(seed)))
        yield from (f"compressed updates, seed {seed}: {text}" for text in run_with_forged_updates(seed))
        seed += 1
    sys.stdout.write(f"simulated: seeds {first_seed} to {seed - 1}\n")


def fuzz_live(folder: Path, job: str, first_seed: int, seconds: float, attackers: tuple[str, ...]) -> Iterator[str]:
    """Attack a live fleet that runs one honest job, and yield each harm. After harm, a new fleet is started.

    Args:
        attackers: The nodes whose credentials are used, one after another.
        seconds: The time for each attacker, without that for starting fleets and recording messages.
    """
    seed = first_seed
    with contextlib.ExitStack() as stack:
        harness: AttackHarness | None = None
        for attacker_node in attackers:
            remaining_s = seconds
            while remaining_s > 0.0:
                harness = harness or stack.enter_context(
                    AttackHarness(folder / f"{job}-{seed}", JOBS[job], **SHORT_TIMEOUT_OPTIONS)
                )
                corpus = record_corpus(harness, attacker_node)
                started_at = time.monotonic()
                seed, harm = send_batches(harness, corpus, attacker_node, seed, started_at + remaining_s)
                remaining_s -= time.monotonic() - started_at
                harm = harm or check_after_attack(harness, attacker_node, attacker_node == attackers[-1])
                if harm:
                    yield f"{job}, {attacker_node}, seed {seed - 1}: {harm}"
                    harness = None
                    stack.close()
    sys.stdout.write(f"{job}: {(seed - first_seed) * MESSAGES_PER_BATCH} messages, seeds {first_seed} to {seed - 1}\n")


def send_batches(
    harness: AttackHarness, corpus: Corpus, attacker_node: str, seed: int, deadline: float
) -> tuple[int, str]:
    """Send batches until the deadline or the first harm. Return the next seed, and the harm or an empty string."""
    harm = ""
    with contextlib.ExitStack() as stack:
        attacker = stack.enter_context(harness.attacker(attacker_node))
        own_frame = harness.frame_as_trainer(attacker_node) if attacker_node == MEMBER else None
        while time.monotonic() < deadline and not harm:
            rng = random.Random(f"{attacker_node}-{seed}")
            if own_frame is not None:
                # The view is the version number of the job's placement. Frames with an old one would be refused.
                own_frame = own_frame.with_fields(view=harness.recorded_frame(harness.root)["view"])
            for sequence in range(seed * MESSAGES_PER_BATCH, (seed + 1) * MESSAGES_PER_BATCH):
                recorded_message = corpus.sample(rng)
                with contextlib.suppress(ValueError):
                    topic = topic_with_sender(recorded_message.topic, attacker_node)
                    payload = rewrite_sender(attacker_node, recorded_message.payload, own_frame, sequence)
                    attacker.publish(topic, mutate_payload(rng, payload))
            if not attacker.connected:  # the broker disconnects a client that sends too much
                attacker = stack.enter_context(harness.attacker(attacker_node))
            harm = harness.find_harm() if attacker_node == OUTSIDER else "\n".join(harness.find_process_harm((MEMBER,)))
            seed += 1
    return seed, harm


def check_after_attack(harness: AttackHarness, attacker_node: str, is_last_attacker: bool) -> str:
    """Return the harm that shows once the attacker has stopped, or an empty string.

    The job must go on without a member that attacked, and must be able to finish after the last attacker.
    """
    harm = ""
    if attacker_node == MEMBER:  # a member can always withhold its own updates, so that is no harm
        harness.fleet.kill(MEMBER, signal.SIGTERM, 30.0)
        harm = harness.find_harm(ignored_node=MEMBER)
    if is_last_attacker and not harm and harness.finish()["state"] != "finished":
        harm = f"the job does not finish: {harness.status()['line']}"
    return harm


def record_corpus(harness: AttackHarness, attacker_node: str) -> Corpus:
    """Return the messages that honest nodes have sent on kinds of topics that the attacker may use too.

    The attacker's own messages are left out, because replaying them would change its node's genuine updates.
    """
    excluded_senders = {attacker_node, OUTSIDER}

    def is_usable(received: CapturedMessage) -> bool:
        try:
            route = topics.parse(received.topic)
        except WireError:
            return False
        return (
            received.payload != b""
            and route.plane != "ctl"
            and route.sender not in excluded_senders
            and not route.kind.startswith("reply")
        )

    harness.wait_for_round_after(harness.status()["round"] + 5)
    return Corpus(received for received in harness.watcher.captured.copy() if is_usable(received))


def run_campaign(
    folder: Path, seconds: float, seed: int, kinds: tuple[str, ...] = ATTACK_KINDS, jobs: tuple[str, ...] = tuple(JOBS)
) -> list[str]:
    """Run the attacks, and print and return all harm that they did.

    The kinds of attack share `seconds` equally, and the jobs share the time of each live kind. Starting a fleet does
    not count.
    """
    seconds_per_kind = seconds / len(kinds)
    attackers = tuple(node for kind, node in ATTACKERS.items() if kind in kinds)
    runs = [fuzz_simulated(seed, seconds_per_kind)] if "simulated" in kinds else []
    runs += [fuzz_live(folder, job, seed, seconds_per_kind / len(jobs), attackers) for job in jobs if attackers]
    findings = []
    for text in itertools.chain(*runs):
        sys.stdout.write(f"BROKEN {text}\n")
        sys.stdout.flush()
        findings.append(text)
    return findings


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.attacks", description=str(__doc__).splitlines()[0])
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=None, help="of the first volley; drawn if it is not given")
    parser.add_argument(
        "--only", default=",".join(ATTACK_KINDS), help="kinds, which share the time, separated by commas"
    )
    parser.add_argument(
        "--jobs", default=",".join(JOBS), help="honest jobs, each with a live fleet of its own, separated by commas"
    )
    options = parser.parse_args(arguments)
    seed = random.SystemRandom().randrange(1_000_000) if options.seed is None else options.seed
    sys.stdout.write(f"first seed {seed}\n")
    with tempfile.TemporaryDirectory(prefix="foglearn-attacks-") as folder:
        findings = run_campaign(
            Path(folder), 60 * options.minutes, seed, tuple(options.only.split(",")), tuple(options.jobs.split(","))
        )
    sys.stdout.write(f"{len(findings)} harmful volleys\n")
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(main())

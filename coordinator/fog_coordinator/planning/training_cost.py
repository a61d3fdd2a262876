"""Cost of one training step on given nodes: seconds, joules, bytes. Pure arithmetic over Demands; everything here is modelled.

    seconds = sum over phases of max over tasks (ops x overhead + FLOPs / FLOP/s  +  Saves  +  transfer)
    transfer = latency + the fixed cost of a message at both ends + bytes / the slowest hop + one chunk / the faster hop of a relay (fog_common.wire.facts.Links)

Nodes on one machine share its cores, for ops and messages. A receiver of many takes their bytes one after another over its link.
Tasks on one node exchange nothing over the network. Joules:
idle power of every node that takes part over the whole step, busy power while it computes, and joules per byte at both ends.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import ceil
from typing import Final

from msgspec.structs import replace

from fog_common.wire.facts import Links
from fog_learning.core.costs.demands import Demands, Phase
from fog_learning.job.node_profile import USUAL_LINK, Place
from fog_learning.job.objectives import OBJECTIVES, Cost
from fog_learning.job.sections import Placing

CHUNK_BYTES: Final = 256 * 1024
"""Bytes of a chunk: a receiver has the first chunk before the sender has sent the last."""


def value(cost: Cost, rules: Placing) -> float:
    """The cost that placement minimises, in the unit of the job's objective."""
    return OBJECTIVES[rules.objective].price(cost, rules.weights)


def links_of(places: Iterable[Place]) -> Links:
    """Links between the places, as their nodes announced them."""
    return Links.of(((place.node, place.facts) for place in places), usual=USUAL_LINK)


def transfer_s(size: float, sender: Place, receiver: Place, links: Links) -> float:
    """Seconds from the sender's op to the receiver's machine, on links that nobody else uses."""
    link = links.between(sender.node, receiver.node)
    through = sender.end_s + receiver.end_s + link.latency_s + size / link.bytes_per_s
    return through if link.relay_bytes_per_s is None else through + min(size, CHUNK_BYTES) / link.relay_bytes_per_s


def compute_s(phase: Phase, place: Place) -> float:
    return phase.ops * place.op_s + phase.steps * place.step_s + phase.flops / (place.forward_flops if phase.rates else place.flops)


def shared_ends(work: Sequence[tuple[Place, float]], active: float = 1.0) -> list[float]:
    """Seconds until each (place, processor seconds) is done, if all begin at once and those on one machine get equal shares of its cores.

    active: fraction of them that works in one round.
    """
    ends = [seconds for _, seconds in work]
    machines: dict[str, list[int]] = {}
    for index, (place, _) in enumerate(work):
        if place.known.machine:
            machines.setdefault(place.known.machine, []).append(index)
    for members in machines.values():
        cores, clock, done = max(1, *(work[index][0].known.cores for index in members)), 0.0, 0.0
        for ended, index in enumerate(sorted(members, key=ends.__getitem__)):
            clock += (work[index][1] - done) * max(1.0, active * (len(members) - ended) / cores)
            ends[index], done = clock, work[index][1]
    return ends


def messaging_s(demands: Demands, where: Mapping[str, Sequence[Place]], links: Links | None = None) -> float:
    """Seconds of a step with empty messages and no other work: the fixed costs of its messages, latency included. Arguments as of step_cost."""
    cycle = tuple(replace(phase, flops=0.0, steps=0.0, ops=0.0, bytes=0.0, saves=0.0) for phase in demands.cycle)
    return step_cost(replace(demands, cycle=cycle, round=(), beside=()), where, links).seconds


def step_cost(demands: Demands, where: Mapping[str, Sequence[Place]], links: Links | None = None) -> Cost:
    """where: role -> places of its tasks, any number of them; a role without a place costs nothing. links: between all places; None: as
    their nodes announced them."""
    walk = _Walk(demands, where, links or links_of(place for places in where.values() for place in places))
    cycles = [walk.phase(phase, beside=() if index else demands.beside) for index, phase in enumerate(demands.cycle)]
    pace = max(cycles, default=0.0) if demands.overlaps else sum(cycles)
    seconds = pace / demands.steps
    share = 1.0 / demands.round_steps
    extra = sum(walk.phase(phase, share) for phase in demands.round)
    seconds += extra * share
    nodes = {place.node: place for places in where.values() for place in places}
    idle = sum(place.idle_w for place in nodes.values()) * seconds
    parts = tuple((name, part) for name, part in walk.parts.items() if part > 0)
    return Cost(seconds, idle + walk.joules, walk.bytes, parts)


def _handling_s(hub: Place, others: Sequence[Place], active: float, cast: bool = False) -> float:
    """Fixed costs of one message between a hub and each other place: the hub's ends follow each other, the others' run side by side.

    Half of an end is the acknowledgement, of which a cast gets one from each.
    """
    return hub.end_s * ((1 + len(others)) / 2 if cast else active * len(others)) + min(
        shared_ends([(place, place.end_s) for place in others], active)
    )


def buffer_period(times: Sequence[float], size: int) -> float:
    """Seconds between two full buffers of so many updates. A task that needs one of these times begins anew with a cycle, and so is in every
    ceil(time / period)-th buffer."""
    short, enough = 0.0, max(times)
    for _ in range(20 if enough else 0):
        period = (short + enough) / 2
        short, enough = (short, period) if sum(1 / max(1, ceil(time / period)) for time in times) >= size - 1e-9 else (period, enough)
    return enough


def sampled_period(times: Sequence[float], size: int, concurrency: int) -> float:
    """Seconds for so many updates if only `concurrency` tasks work at a time. Between two turns each task is idle for the same mean time."""
    if concurrency >= len(times) or not any(times):
        return 0.0
    short, idle = 0.0, sum(times) / concurrency
    for _ in range(20):
        middle = (short + idle) / 2
        short, idle = (middle, idle) if sum(time / (time + middle) for time in times) > concurrency else (short, middle)
    return size / sum(1 / (time + idle) for time in times)


class _Walk:
    """Adds up joules and bytes of a step while the phases are timed."""

    def __init__(self, demands: Demands, where: Mapping[str, Sequence[Place]], links: Links) -> None:
        self.demands, self.where, self.links = demands, where, links
        self.joules = self.bytes = 0.0
        self.parts: dict[str, float] = {}
        sharing = (place for places in where.values() for place in places if place.known.machine and place.save_s)
        self._disks = {place.known.machine: place.save_s for place in sorted(sharing, key=lambda place: -place.save_s)}

    def phase(self, phase: Phase, share: float | None = None, beside: Sequence[Phase] = ()) -> float:
        """Seconds of one phase. share: of it that counts for a step. beside: work of other roles meanwhile."""
        share = phase.often * (1.0 / self.demands.steps if share is None else share)
        own = self.where.get(phase.role, ())
        if not own:
            return 0.0
        work = [(place, compute_s(phase, place)) for place in own]
        work += [(place, other.often * compute_s(other, place)) for other in beside for place in self.where.get(other.role, ())]
        active, joules = self._active(len(own)), [seconds * place.core_w for place, seconds in work]
        self.joules += share * (active * sum(joules[: len(own)]) + sum(joules[len(own) :]))
        ends = shared_ends(work, active)
        saved = ends[: len(own)]
        if phase.saves:
            saving = shared_ends([(place, phase.saves * self._save_s(place)) for place in own], active)
            saved = [end + seconds for end, seconds in zip(saved, saving, strict=True)]
        computing, ready = self._waited(ends[: len(own)]), self._waited(saved)
        arrived = self._arrivals(phase, own, saved, self.where.get(phase.to, ()), share)
        whole = max([arrived, *ends[len(own) :]])
        if whole > arrived and self.demands.head_start:
            before = _Walk(self.demands, self.where, self.links)
            whole = max(arrived, whole - sum(map(before.phase, self.demands.head_start)))
        self._part(f"{phase.role} {'evaluates' if phase.rates else 'computes'}", share * computing)
        self._part(f"{phase.role} saves", share * (ready - computing))
        if phase.to:
            self._part(f"{phase.role} to {phase.to}", share * (arrived - ready))
        if beside:
            self._part(f"waiting for the {beside[0].role}", share * (whole - arrived))
        return phase.often * whole

    def _save_s(self, place: Place) -> float:
        """Nodes of one machine disturb each other's measurement, so the fastest counts for all."""
        return self._disks.get(place.known.machine, place.save_s)

    def _part(self, name: str, seconds: float) -> None:
        self.parts[name] = self.parts.get(name, 0.0) + seconds

    def _active(self, tasks: int) -> float:
        """Part of a role's tasks that work in a cycle."""
        return min(1.0, (self.demands.chosen or tasks) / tasks)

    def _waited(self, times: Sequence[float]) -> float:
        """When the fastest of them are done that are waited for. The k-th of m tasks drawn from n has the mean rank k (n + 1) / (m + 1)."""
        if not times:
            return 0.0
        chosen = min(len(times), self.demands.chosen or len(times))
        if self.demands.buffered:
            return max(buffer_period(times, chosen), sampled_period(times, chosen, self.demands.concurrency or len(times)))
        last = max(1, ceil(self.demands.waits_for * chosen - 1e-9))
        return sorted(times)[round(last * (len(times) + 1) / (chosen + 1)) - 1]

    def _arrivals(self, phase: Phase, own: Sequence[Place], busy: Sequence[float], others: Sequence[Place], share: float) -> float:
        """When what the phase sends is there."""
        if not others:
            return self._waited(busy)
        size = phase.bytes
        if len(own) > 1 or len(others) == 1:  # many to one, or to each of several
            return max(self._to_one(size, own, busy, hub, share) for hub in others)
        hub, begin = own[0], busy[0]  # one to many
        far = [place for place in others if place.node != hub.node]
        sent, seconds = self._through(size, hub, [(hub.node, place.node) for place in far], phase.cast)
        active = self._active(len(others))
        self._moved(sent, share * active, [(place, size) for place in far], (hub, sent))
        sending = _handling_s(hub, others, active, phase.cast) + active * seconds
        queue = max(begin / phase.parts + sending, begin + sending / phase.parts)
        return max(begin + self._waited([transfer_s(size, hub, place, self.links) for place in others]), queue)

    def _to_one(self, size: float, own: Sequence[Place], busy: Sequence[float], hub: Place, share: float) -> float:
        """When all that one receiver waits for is there."""
        far = [place for place in own if place.node != hub.node]
        taken, queued = self._through(size, hub, [(place.node, hub.node) for place in far])
        active = self._active(len(own))
        self._moved(taken, share * active, [(place, size) for place in far], (hub, taken))
        ends = [seconds + transfer_s(size, place, hub, self.links) for seconds, place in zip(busy, own, strict=True)]
        queue = min(busy) + _handling_s(hub, own, active) + active * queued
        return max(self._waited(ends), queue)

    def _through(self, size: float, hub: Place, pairs: Sequence[tuple[str, str]], cast: bool = False) -> tuple[float, float]:
        """(bytes, seconds) at the hub's interfaces for `size` bytes of each pair, one after another; a cast passes the broker once for all."""
        direct = self.links.direct(pairs)
        relayed = len(pairs) - len(direct)
        over_broker = size * (min(1, relayed) if cast else relayed)
        return over_broker + size * len(direct), over_broker / hub.bytes_s + sum(size / link.bytes_per_s for link in direct)

    def _moved(self, size: float, share: float, ends: Iterable[tuple[Place, float]], hub: tuple[Place, float]) -> None:
        self.bytes += share * size
        self.joules += share * sum(place.byte_j * moved for place, moved in [*ends, hub])

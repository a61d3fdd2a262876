"""The modelled cost of one round over a tree of nodes. Pure.

A node with children heads a cluster, to which its own trainer belongs. The model goes down each hop, and an update comes back. Hops that share an
interface of their head, or the uplink of a site, wait for each other. The round ends with the slowest way from the root to a trainer and back.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from functools import cached_property
from statistics import fmean
from typing import Final, Literal

from msgspec import Struct

from fog_common.errors import ConfigError
from fog_common.ids import CLOUD_SITE
from fog_common.wire.facts import Link, Links
from fog_coordinator.planning import planner
from fog_coordinator.planning.training_cost import compute_s, transfer_s
from fog_learning.core.costs.demands import UPDATE_FLOPS, Phase
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.node_profile import UNSEEN, USUAL_LINK, Place
from fog_learning.job.objectives import Cost
from fog_learning.job.sections import JobFile
from fog_learning.protocols.star.demands import demands
from fog_learning.protocols.tree.mode_choice import UNKNOWN_SIZE, LinkCosts

Parents = dict[str, str]
"""Node -> the node above it; '' for the root. A node without data counts only if one with data is below it."""
MOST_HOPS: Final = 4
"""From a node to the root."""


class RoundWork(Struct, frozen=True):
    model_bytes: float
    """Of one message, as the mean of both directions."""
    training: Phase
    averaging: Phase
    """For each update."""
    evaluating: Phase
    """At the root, beside the next round."""


class TreeHop(Struct, frozen=True):
    """The exchange between a node and its head."""

    kind: Literal["direct", "site", "broker"]
    seconds: float
    joules: float
    shared: tuple[tuple[str, float], ...]
    """(interface or uplink, seconds for which one message occupies it)."""
    crossings: int = 0
    """Uplinks that a message passes: two between nodes outside the cloud."""


class TreeCosts:
    """Prices trees over one set of nodes."""

    def __init__(self, work: RoundWork, places: Iterable[Place], roster: Sequence[str], assumed: LinkCosts) -> None:
        """places: of all nodes that a tree may have. roster: the node of each slot. assumed: for what nobody measures."""
        self.work, self.places, self.assumed = work, {place.node: place for place in places}, assumed
        self.training_s = {name: slots * compute_s(work.training, self.places[name]) for name, slots in Counter(roster).items()}
        """Of each node with data."""
        self._broker = Links({name: place.known for name, place in self.places.items()}, usual=USUAL_LINK)
        declaring = {place.known.site for place in self.places.values() if place.known.links}
        self.sites = {place.known.site for place in self.places.values()} - declaring - {UNSEEN.site, CLOUD_SITE}
        """Those that count as a local network behind one uplink."""
        self._hops: dict[tuple[str, str], TreeHop] = {}

    def hop(self, node: str, head: str) -> TreeHop:
        if (node, head) not in self._hops:
            self._hops[node, head] = self._hop(self.places[node], self.places[head])
        return self._hops[node, head]

    def _hop(self, node: Place, head: Place) -> TreeHop:
        size, assumed, sites = self.work.model_bytes, self.assumed, {node.known.site, head.known.site}
        adding_s = compute_s(self.work.averaging, head) + 2 * head.end_s
        fixed_s, adding_j, cpu = adding_s + 2 * node.end_s + head.save_s, adding_s * head.core_w, (f"cpu {head.node}", adding_s)
        relayed = self._broker.between(node.node, head.node)
        declared = [link for link in (node.known.links.get(head.node), head.known.links.get(node.node)) if link]
        if declared or (len(sites) == 1 and sites <= self.sites):
            ways = declared or [Link(min(relayed.latency_s, assumed.d2d_latency_s), max(relayed.bytes_per_s, assumed.d2d_bytes_s))]
            sending_s = fmean(size / max(1.0, way.bytes_per_s) for way in ways)
            seconds = fixed_s + 2 * (sending_s + fmean(way.latency_s for way in ways))
            joules = adding_j + 2 * size * min(assumed.d2d_j_per_byte, node.byte_j + head.byte_j)
            return TreeHop("direct" if declared else "site", seconds, joules, (cpu, (f"local {head.node}", sending_s)))
        uplinks = [(f"site {site}", size / assumed.up_bytes_s) for site in sorted(sites & self.sites)]
        crossing_s = sum(assumed.up_latency_s + seconds for _, seconds in uplinks)
        seconds = fixed_s + 2 * max(crossing_s, transfer_s(size, node, head, self._broker) - node.end_s - head.end_s)
        shared = (cpu, (f"link {head.node}", size / head.bytes_s), *uplinks)
        crossings = 1 if "cloud" in (node.known.tier, head.known.tier) else 2
        return TreeHop("broker", seconds, adding_j + 2 * size * (node.byte_j + head.byte_j), shared, crossings)

    def used(self, parents: Parents) -> Parents | None:
        """Return the nodes that count, each after its parent; None for a cycle or too many hops."""
        depths, tree = {"": -1}, {}
        for start in self.training_s:
            way, name = list[str](), start
            while name not in depths and len(way) <= MOST_HOPS:
                way.append(name)
                name = parents[name]
            if depths.get(name, math.inf) + len(way) > MOST_HOPS:
                return None
            for name in reversed(way):
                tree[name], depths[name] = parents[name], depths[parents[name]] + 1
        return tree

    def cost(self, tree: Parents) -> tuple[Cost, float]:
        """Return the cost of a tree from `used`, and the mean seconds of its trainers' ways. Its bytes are those on uplinks."""
        hops, load = {name: self.hop(name, head) for name, head in tree.items() if head}, defaultdict[str, float](float)
        for hop in hops.values():
            for what, seconds in hop.shared:
                load[what] += seconds
        root = self.places[next(iter(tree))]
        ways = {root.node: 0.0}
        for name, hop in hops.items():
            ways[name] = ways[tree[name]] + hop.seconds + max([load[what] - seconds for what, seconds in hop.shared])
        evaluating_s = compute_s(self.work.evaluating, root)
        ends = [ways[name] + seconds for name, seconds in self.training_s.items()]
        seconds = max(evaluating_s + self.training_s.get(root.node, 0.0), *ends)
        joules = self._training_j + evaluating_s * root.core_w + sum([hop.joules for hop in hops.values()])
        joules += seconds * sum([self.places[name].idle_w for name in tree])
        return Cost(seconds, joules, 2 * self.work.model_bytes * sum([hop.crossings for hop in hops.values()])), sum(ends) / len(ends)

    @cached_property
    def _training_j(self) -> float:
        return sum(seconds * self.places[name].core_w for name, seconds in self.training_s.items())


def round_work(file: JobFile, slots: int, told: planner.Told = ()) -> tuple[RoundWork, bool]:
    """Return the work of a round, and whether the model is known. told: as of the planner."""
    try:
        spec = planner.model_of(file, told)
    except ConfigError:
        spec = None
    if spec is None or not spec.parameters:
        return RoundWork(UNKNOWN_SIZE, Phase("trainer", 0.0, 1), Phase("head", UNKNOWN_SIZE, 1), Phase("root", 0.0, 0)), False
    steps = file.method.get("local_steps")
    (star,) = demands(file, StarSettings(local_steps=steps) if steps else StarSettings(), spec, slots, 0)
    training, averaging = star.cycle
    flops = file.evaluation.at_root * spec.flops * planner.test_examples(file) / file.evaluation.every
    adding = Phase("head", UPDATE_FLOPS * spec.parameters, 1)
    return RoundWork((training.bytes + averaging.bytes) / 2, training, adding, Phase("root", flops, 0, rates=True)), True

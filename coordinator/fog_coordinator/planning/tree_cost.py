"""Models the cost of one federated round over an aggregation tree, so that trees can be compared. Does no I/O.

A node with children heads a cluster, to which its own trainer belongs. The model goes down each hop, and an update
comes back. Hops that share their head's network interface, or the uplink of a site, queue behind each other. The round
lasts as long as the slowest path from the root to a trainer and back.

Suffixes give units: `_s` seconds, `_bytes_s` bytes per second, `_j` joules and `_w` watts. `d2d` stands for device to
device.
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
from fog_common.wire.facts import Link, LinkMatrix
from fog_coordinator.planning import planner
from fog_coordinator.planning.training_cost import compute_s, transfer_s
from fog_learning.core.costs.demands import ELEMENTWISE_FLOPS_PER_PARAMETER, Phase
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.node_profile import DEFAULT_LINK, UNKNOWN_NODE_FACTS, NodeProfile
from fog_learning.job.objectives import Cost
from fog_learning.job.sections import JobFile
from fog_learning.protocols.star.requirements import requirements
from fog_learning.protocols.tree.mode_choice import DEFAULT_MODEL_BYTES, LinkCosts

Parents = dict[str, str]
"""Maps each node to its parent, and the root to an empty string. A node without data counts only if a data node is
below it.
"""
MAX_HOPS: Final = 4


class RoundWork(Struct, frozen=True):
    """The traffic and computation of one round, whatever the tree."""

    model_bytes: float
    """The size of one message, averaged over both directions."""
    training: Phase
    averaging: Phase
    """A head's work for each update."""
    evaluating: Phase
    """The root's evaluation, which overlaps with the next round."""


class TreeHop(Struct, frozen=True):
    """The exchange between a node and its head."""

    kind: Literal["direct", "site", "broker"]
    seconds: float
    joules: float
    shared_resources: tuple[tuple[str, float], ...]
    """The CPU, interfaces and uplinks that it shares with other hops, each with the seconds that one message occupies
    it.
    """
    uplink_crossings: int = 0
    """The number of uplinks that a message crosses. Through the broker, that is two unless one end is in the cloud."""


class TreeCosts:
    """Prices trees over one set of nodes."""

    def __init__(
        self, work: RoundWork, profiles: Iterable[NodeProfile], roster: Sequence[str], assumed_links: LinkCosts
    ) -> None:
        """`profiles` covers every node that a tree may contain, and `roster` the node of each data slot.

        `assumed_links` describes the links that nobody measures.
        """
        self.work = work
        self.profiles = {profile.node: profile for profile in profiles}
        self.assumed_links = assumed_links
        self.training_s = {
            name: slots * compute_s(work.training, self.profiles[name]) for name, slots in Counter(roster).items()
        }
        """The seconds that each data node trains in a round."""
        self._broker_links = LinkMatrix(
            {name: profile.effective_facts for name, profile in self.profiles.items()}, default=DEFAULT_LINK
        )
        sites_with_links = {
            profile.effective_facts.site for profile in self.profiles.values() if profile.effective_facts.links
        }
        self.lan_sites = (
            {profile.effective_facts.site for profile in self.profiles.values()}
            - sites_with_links
            - {UNKNOWN_NODE_FACTS.site, CLOUD_SITE}
        )
        """The sites that are modelled as a local network behind one uplink, because their nodes declare no links."""
        self._hops: dict[tuple[str, str], TreeHop] = {}

    def hop(self, node: str, head: str) -> TreeHop:
        if (node, head) not in self._hops:
            self._hops[node, head] = self._compute_hop(self.profiles[node], self.profiles[head])
        return self._hops[node, head]

    def _compute_hop(self, node: NodeProfile, head: NodeProfile) -> TreeHop:
        """Price the exchange over a declared direct link, else over the site's local network, else through the broker.

        A factor of 2 counts the model and the update. `message_end_s` is a node's CPU time to send or receive one
        message, `core_w` the power of a busy core, and `byte_j` the energy per byte.
        """
        size = self.work.model_bytes
        assumed_links = self.assumed_links
        sites = {node.effective_facts.site, head.effective_facts.site}
        averaging_s = compute_s(self.work.averaging, head) + 2 * head.message_end_s
        fixed_s = averaging_s + 2 * node.message_end_s + head.checkpoint_s
        averaging_j = averaging_s * head.core_w
        head_cpu = (f"cpu {head.node}", averaging_s)
        broker_link = self._broker_links.between(node.node, head.node)
        declared_links = [
            link
            for link in (node.effective_facts.links.get(head.node), head.effective_facts.links.get(node.node))
            if link
        ]
        if declared_links or (len(sites) == 1 and sites <= self.lan_sites):
            links = declared_links or [
                Link(
                    min(broker_link.latency_s, assumed_links.d2d_latency_s),
                    max(broker_link.bytes_per_s, assumed_links.d2d_bytes_s),
                )
            ]
            sending_s = fmean(size / max(1.0, local_link.bytes_per_s) for local_link in links)
            seconds = fixed_s + 2 * (sending_s + fmean(local_link.latency_s for local_link in links))
            joules = averaging_j + 2 * size * min(assumed_links.d2d_j_per_byte, node.byte_j + head.byte_j)
            return TreeHop(
                "direct" if declared_links else "site", seconds, joules, (head_cpu, (f"local {head.node}", sending_s))
            )
        uplinks = [(f"site {site}", size / assumed_links.up_bytes_s) for site in sorted(sites & self.lan_sites)]
        crossing_s = sum(assumed_links.up_latency_s + seconds for _, seconds in uplinks)
        # `transfer_s` includes the CPU time at both ends, which `fixed_s` has counted already.
        seconds = fixed_s + 2 * max(
            crossing_s, transfer_s(size, node, head, self._broker_links) - node.message_end_s - head.message_end_s
        )
        shared_resources = (head_cpu, (f"link {head.node}", size / head.bytes_s), *uplinks)
        uplink_crossings = 1 if "cloud" in (node.effective_facts.tier, head.effective_facts.tier) else 2
        return TreeHop(
            "broker", seconds, averaging_j + 2 * size * (node.byte_j + head.byte_j), shared_resources, uplink_crossings
        )

    def pruned_tree(self, parents: Parents) -> Parents | None:
        """Return the tree without unused nodes, parents first, or None if it has a cycle or is too deep."""
        depths = {"": -1}
        tree = {}
        for start in self.training_s:
            path = list[str]()
            name = start
            while name not in depths and len(path) <= MAX_HOPS:
                path.append(name)
                name = parents[name]
            if depths.get(name, math.inf) + len(path) > MAX_HOPS:
                return None
            for name in reversed(path):
                tree[name], depths[name] = parents[name], depths[parents[name]] + 1
        return tree

    def cost(self, tree: Parents) -> tuple[Cost, float]:
        """Return the cost of a tree from `pruned_tree`, and its trainers' mean finishing time.

        Only the bytes that cross uplinks are counted.
        """
        hops = {name: self.hop(name, head) for name, head in tree.items() if head}
        load = defaultdict[str, float](float)
        for hop in hops.values():
            for resource, seconds in hop.shared_resources:
                load[resource] += seconds
        root = self.profiles[next(iter(tree))]
        path_s = {root.node: 0.0}
        for name, hop in hops.items():
            queueing_s = max([load[resource] - seconds for resource, seconds in hop.shared_resources])
            path_s[name] = path_s[tree[name]] + hop.seconds + queueing_s
        evaluating_s = compute_s(self.work.evaluating, root)
        end_times = [path_s[name] + seconds for name, seconds in self.training_s.items()]
        seconds = max(evaluating_s + self.training_s.get(root.node, 0.0), *end_times)
        joules = self._training_j + evaluating_s * root.core_w + sum([hop.joules for hop in hops.values()])
        joules += seconds * sum([self.profiles[name].idle_w for name in tree])
        uplink_bytes = 2 * self.work.model_bytes * sum([hop.uplink_crossings for hop in hops.values()])
        return Cost(seconds, joules, uplink_bytes), sum(end_times) / len(end_times)

    @cached_property
    def _training_j(self) -> float:
        return sum(seconds * self.profiles[name].core_w for name, seconds in self.training_s.items())


def round_work(file: JobFile, slots: int, block_reports: planner.BlockReports = ()) -> tuple[RoundWork, bool]:
    """Return the work of a round, and whether the model's size is known. If it is not, a default size is assumed.

    `block_reports` is what a node has measured of each part of a user's own model.
    """
    try:
        spec = planner.model_spec_of(file, block_reports)
    except ConfigError:
        spec = None
    if spec is None or not spec.parameters:
        default_work = RoundWork(
            model_bytes=DEFAULT_MODEL_BYTES,
            training=Phase("trainer", flops=0.0, ops=1),
            # Assume one FLOP per byte of the model.
            averaging=Phase("head", flops=DEFAULT_MODEL_BYTES, ops=1),
            evaluating=Phase("root", flops=0.0, ops=0),
        )
        return default_work, False
    steps = file.method.get("local_steps")
    # Take the phases of plain FedAvg, in which all trainers report directly to the server.
    (star,) = requirements(file, StarSettings(local_steps=steps) if steps else StarSettings(), spec, slots, 0)
    training, averaging = star.cycle
    flops_per_example = spec.flops if file.evaluation.at_root else 0
    evaluation_flops = flops_per_example * planner.count_test_examples(file) / file.evaluation.every
    work = RoundWork(
        model_bytes=(training.bytes + averaging.bytes) / 2,
        training=training,
        averaging=Phase("head", flops=ELEMENTWISE_FLOPS_PER_PARAMETER * spec.parameters, ops=1),
        evaluating=Phase("root", flops=evaluation_flops, ops=0, rates=True),  # `rates` marks an evaluation
    )
    return work, True

"""Leads an average consensus, in which a cluster's members average among themselves (Hosseinalipour et al. 2020).

Member i holds a value y_i, initially its model times its example count, and a mass m_i, initially that count, so that
y_i/m_i approaches the weighted mean. An *epoch* is one run with fixed members and links (see `consensus/member.py`).

This op measures the error:

| op     | inputs             | params          | outputs | metrics |
|--------|--------------------|-----------------|---------|---------|
| spread | sketch0, sketch1 … | m0, m1 …, exact |         | error   |

The consensus error is the largest |y_i/m_i - sum(y)/sum(m)| of any member, in the Euclidean norm over all parameters.
With `exact` = 1 it is computed from the values themselves. Otherwise it is computed from their sketches (random
projections) and multiplied by sqrt(2). That gives an upper bound of at most twice the true error, which fails with a
probability below 1 in 10^4.

The graph of mobile members may have several connected components. Each then agrees separately, and the head averages
one result from each.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, Literal

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Handle, Metrics, OpParams, Ref, RunOp, Send, Tag, Waiting
from fog_learning.job.aggregation import Aggregation
from fog_learning.protocols.consensus.graphs import (
    Graph,
    components,
    contact_graph,
    edges_of,
    full_graph,
    iterations_needed,
    metropolis_weights,
    remove_edges,
    second_eigenvalue,
    subgraph,
)
from fog_learning.protocols.consensus.member import Epoch, sketch_seed
from fog_learning.protocols.consensus.settings import Consensus
from fog_learning.protocols.tree.messages import ConsensusDone, ExtendConsensus, Lineage, ResultRequest, StartConsensus
from fog_learning.strategies.commands import accept_update_op, merge_updates_op

DEFAULT_TOLERANCE: Final = 0.4
"""The default of `consensus.tolerance`."""
RELATIVE_ROUNDING_ERROR: Final = 2.0**-20
"""How far sixteen roundings to float32 on the way to the root can move a model, as a fraction of its norm.

More iterations cannot reduce this error.
"""


def _component_by_name(names: Sequence[str], connected_components: Iterable[Iterable[int]]) -> dict[str, int]:
    """Map each member to the number of its component. A component lists indices into `names`."""
    return {
        names[index]: component_index
        for component_index, component in enumerate(connected_components)
        for index in component
    }


class ConsensusLeader(Struct):
    """The head's state of the newest consensus epoch. ClusterHead decides when an epoch starts.

    `begin_epoch` starts the members from their inputs. Once `record_done` has all their reports, `measure_error` runs.
    Then either `add_iterations_if_needed` extends the epoch, or `request_result` fetches the result in one or more
    slices. If the graph has several components, each component's result takes the place of a slice.
    """

    task_id: str = field(name="me")
    seed: int
    uplink: Literal["sample", "diversity"]
    """Whether one random member sends the head the full result ("sample"), or each sends a slice ("diversity")."""
    settings: Consensus = field(name="rules")
    epoch: Epoch = ()
    epoch_count: int = field(default=0, name="epochs")
    members: tuple[str, ...] = ()
    """The members of the epoch, in the order of their indices in its graph."""
    broken_links: list[tuple[str, str]] = field(default_factory=list, name="broken")
    """The sorted pairs of members that cannot reach each other.

    A link is tried again when one of its ends restarts, or when a new round needs it to connect the cluster.
    """
    iterations: int = field(default=0, name="turns")
    done_reports: dict[str, ConsensusDone] = field(default_factory=dict, name="settled")
    slice_senders: dict[int, str] = field(default_factory=dict, name="pulled")
    """The member that was asked for each slice, or an empty string until one is chosen."""
    slices: dict[int, Ref] = field(default_factory=dict)
    error: float = 0.0
    error_metrics: Metrics | UnsetType = field(default=UNSET, name="measured")
    """All metrics that `error_op` returned, kept until the round ends.

    "norm" is the norm of the mean. With `turns: auto`, "error{i}" is member i's error and "step" is the length of the
    mean update.
    """
    contacts: dict[str, dict[str, float]] | UnsetType = UNSET
    """With mobile members, the time at which each member expects to lose contact with each of its neighbours."""
    component_by_member: dict[str, int] | UnsetType = field(default=UNSET, name="parts")
    """The connected component of each member, if the epoch's graph has several."""

    # -- graphs ----------------------------------------------------------------------------

    def iterations_for(self, graph: Graph) -> int:
        """Return how many iterations the job's settings give for this graph. With `auto` it is an estimate.

        Unless `turns` fixes it, it is the number that reduces the disagreement to the fraction `shrink` or `tolerance`.
        """
        if len(graph) < 2:
            return 0
        settings = self.settings
        if settings.turns and settings.turns != "auto":
            return min(settings.max_turns, settings.turns)
        max_eigenvalue = max(
            second_eigenvalue(metropolis_weights(subgraph(graph, component))) for component in components(graph)
        )
        tolerance = min(0.9, settings.tolerance or DEFAULT_TOLERANCE) if settings.turns == "auto" else settings.shrink
        return min(settings.max_turns, iterations_needed(max_eigenvalue, tolerance))

    def record_contacts(self, name: str, contacts: Mapping[str, float] | UnsetType, now: float) -> None:
        """Record how many more seconds a ready member expects each of its neighbours to stay in range."""
        if contacts is not UNSET and self.contacts is not UNSET:
            self.contacts[name] = {other: now + seconds for other, seconds in contacts.items()}

    def retry_needed_links(self, names: Sequence[str]) -> None:
        """Restore the broken links needed to connect the sorted `names`, so that no member stays out for ever."""
        connected_components = components(remove_edges(full_graph(len(names)), self._broken_edges(names)))
        component_of = _component_by_name(names, connected_components)
        self.broken_links = [(a, b) for a, b in self.broken_links if component_of.get(a) == component_of.get(b)]

    def break_links(self, name: str, missing: tuple[str, ...]) -> None:
        """Mark the links between `name` and its silent neighbours `missing` as broken."""
        self.broken_links = sorted({*self.broken_links, *((min(name, other), max(name, other)) for other in missing)})

    def restore_links_of(self, name: str) -> None:
        """Restore the broken links of a member that has restarted."""
        self.broken_links = [pair for pair in self.broken_links if name not in pair]

    def _broken_edges(self, names: Sequence[str]) -> set[tuple[int, int]]:
        """Return the broken links as pairs of indices into the sorted `names`."""
        return {(names.index(a), names.index(b)) for a, b in self.broken_links if a in names and b in names}

    # -- an epoch --------------------------------------------------------------------------

    def begin_epoch(
        self, examples: dict[str, int], lineage: Lineage, round_number: int, now: float = 0.0, share_s: float = 0.0
    ) -> list[Command]:
        """Start an epoch from the members' inputs, and return the messages that tell each member its links.

        Args:
            examples: The example count of each ready member, sorted by name.
            lineage: Numbers that rise whenever this head or one above it restarts or moves, and so order the epochs.
            round_number: The round of the cluster.
            now: The time on the job's clock, in seconds.
            share_s: The seconds that it takes to send one value to a neighbour.
        """
        names = list(examples)
        graph = self.settings.build_graph(len(names), self.seed)
        broken_edges = self._broken_edges(names)
        self.component_by_member = UNSET
        if self.contacts is not UNSET:
            for one, other in self.broken_links:
                self.contacts.get(one, {}).pop(other, None)

            def exchange_s(links: Graph) -> float:
                max_neighbours = max(map(len, links))
                return self.iterations_for(links) * max_neighbours * share_s

            graph = contact_graph(names, self.contacts, now, exchange_s)
            connected_components = components(graph)
            if len(connected_components) > 1:
                self.component_by_member = _component_by_name(names, connected_components)
        elif broken_edges & edges_of(graph):
            graph = remove_edges(graph, broken_edges)
            component = components(graph)[0]  # members outside the largest component miss this round
            graph = subgraph(graph, component)
            names = [names[old_index] for old_index in component]
        self.members = tuple(names)
        if self.settings.turns == "auto":  # start below the last epoch's count, since iterations can only be added
            self.iterations = 2 * self.iterations // 3
        else:
            self.iterations = self.iterations_for(graph)
        self.done_reports = {}
        self.slice_senders = {}
        self.slices = {}
        self.epoch_count += 1
        self.epoch = (*lineage, self.epoch_count, round_number)
        mixing_weights = metropolis_weights(graph)
        max_examples = max(examples[name] for name in names)  # lets a member recognise an implausible mass
        commands: list[Command] = []
        for i, name in enumerate(names):
            link_weights = {names[j]: mixing_weights[i][j] for j in graph[i]}
            start = StartConsensus(self.epoch, self.iterations, link_weights, max_examples)
            commands.append(Send(name, start, latest=True))  # `latest` makes older StartConsensus messages obsolete
        return commands

    def record_done(self, name: str, message: ConsensusDone) -> bool:
        """Record that a member has done its iterations, and return whether all members have."""
        self.done_reports[name] = message
        return len(self.done_reports) == len(self.members)

    def error_op(self) -> RunOp:
        """Return the op that measures the consensus error. Its tag is `error_op_tag`."""
        reports = [self.done_reports[name] for name in self.members]
        params: OpParams = {f"m{i}": report.mass for i, report in enumerate(reports)}
        params["exact"] = int(all(report.is_exact for report in reports))
        if self.component_by_member:
            params |= {f"part{i}": self.component_by_member[name] for i, name in enumerate(self.members)}
        return RunOp(
            "spread", {f"sketch{i}": report.sketch for i, report in enumerate(reports)}, self.error_op_tag, params
        )

    def measure_error(self, template: Ref, excluded_blocks: str) -> list[Command]:
        """Return the ops that measure the error. With `turns: auto` they also measure the length of the mean update.

        That length is the distance of the mean from `template`, the weights with which the round began.
        `excluded_blocks` names the layers that are not averaged, and ops get it as the param "without". The param
        "base" says that the last sketch is that of `template`.
        """
        error_op = self.error_op()
        if self.settings.turns != "auto":
            return [error_op]
        base_sketch = Handle("base-sketch")
        sketch_params: OpParams = {
            "size": self.settings.sketch,
            "seed": sketch_seed(self.seed, self.epoch, self.iterations),
            "without": excluded_blocks,
        }
        return [
            # ("based",) is the tag of this op. The next op reads its output through the handle.
            RunOp("sketch", {"value": template}, ("based",), sketch_params, {"sketch": base_sketch}),
            replace(
                error_op,
                refs={**error_op.refs, f"sketch{len(self.members)}": base_sketch},
                numbers={**error_op.numbers, "base": 1},
            ),
        ]

    def error_bound(self) -> float:
        """Return an upper bound on the distance between the fetched result and the mean of the members' inputs."""
        return self._combined_error(self.slice_senders.values()) + self._rounding_error

    @property
    def _rounding_error(self) -> float:
        return RELATIVE_ROUNDING_ERROR * (self.error_metrics or {}).get("norm", 0.0)

    def _error_of(self, name: str) -> float:
        return (self.error_metrics or {}).get(f"error{self.members.index(name)}", self.error)

    def _combined_error(self, senders: Iterable[str]) -> float:
        """Return the error of a result that is fetched from these members.

        Components are averaged, so the largest error bounds theirs. Slices are concatenated, and each may hold all of
        its sender's error.
        """
        errors = [self._error_of(name) for name in senders]
        return max(errors) if self.component_by_member else math.hypot(*errors)

    def _holders(self, slice_index: int) -> list[str]:
        """Return the members that can send this slice of the result, or the result of this component."""
        return [
            name
            for name in sorted(self.done_reports)
            if not self.component_by_member or self.component_by_member[name] == slice_index
        ]

    @property
    def _slice_indices(self) -> range:
        """The indices of the graph's components if it has several, and otherwise those of the result's slices."""
        if self.component_by_member:
            return range(len(set(self.component_by_member.values())))
        return range(len(self.members) if self.uplink == "diversity" else 1)

    @property
    def is_result_available(self) -> bool:
        """Whether the remaining members can still send the full result."""
        return all(map(self._holders, self._slice_indices))

    @property
    def error_op_tag(self) -> tuple[str | int, ...]:
        """The tag of the op that measures the error after the current iterations of this epoch."""
        return ("spread", self.iterations, *self.epoch)

    def add_iterations_if_needed(self) -> list[Command]:
        """Extend the epoch if the error is too large and no member is lost. Otherwise return no commands."""
        settings = self.settings
        if self.iterations >= settings.max_turns or len(self.done_reports) < len(self.members):
            return []
        if 0.0 < settings.max_error < self.error:
            extra_iterations = self.iterations
        elif self.error_metrics and "step" in self.error_metrics:
            round_number = self.epoch[-1]
            senders = self._choose_senders(self._slice_indices, len(self._slice_indices), round_number)
            error = self._combined_error(senders)
            mean_update_norm = self.error_metrics["step"]
            allowed_error = max(self._rounding_error, (settings.tolerance or DEFAULT_TOLERANCE) * mean_update_norm)
            if error <= allowed_error or self.error <= self._rounding_error:
                return []
            extra_iterations = self.iterations // 4
        else:
            return []
        self.iterations = min(settings.max_turns, self.iterations + max(1, extra_iterations))
        self.done_reports = {}
        return [Send(name, ExtendConsensus(self.epoch, self.iterations)) for name in self.members]

    # -- the result ------------------------------------------------------------------------

    def request_result(self, round_number: int, from_one_member: bool = False) -> list[Command]:
        """Ask the members for the result.

        With `uplink: diversity`, each member sends one slice. With `uplink: sample` or `from_one_member`, one sends all
        of it.
        """
        slice_count = 1 if from_one_member else len(self._slice_indices)
        self.slice_senders = dict.fromkeys(range(slice_count), "")
        self.slices = {}
        return self._request_slices(list(range(slice_count)), round_number)

    def on_member_lost(self, name: str, round_number: int) -> list[Command]:
        """Ask other members for the slices of a lost one. After the consensus, their values include its data too."""
        self.done_reports.pop(name, None)
        if not self.is_result_available:
            return []
        lost_slices = [
            slice_index
            for slice_index, sender in self.slice_senders.items()
            if sender == name and slice_index not in self.slices
        ]
        return self._request_slices(lost_slices, round_number)

    def _request_slices(self, slice_indices: list[int], round_number: int) -> list[Command]:
        slice_count = len(self.slice_senders)
        senders = self._choose_senders(slice_indices, slice_count, round_number)
        commands: list[Command] = []
        for slice_index, sender in zip(slice_indices, senders, strict=True):
            self.slice_senders[slice_index] = sender
            if self.component_by_member:
                commands.append(Send(sender, ResultRequest(self.epoch)))
            else:
                commands.append(Send(sender, ResultRequest(self.epoch, slice_index, slice_count)))
        return commands

    def _choose_senders(self, slice_indices: Iterable[int], slice_count: int, round_number: int) -> Iterator[str]:
        """Yield a sender for each slice: the member with the slice's index, or else a random one that holds it.

        Choosing by error instead could favour one member's data in every round.
        """
        random_holders = self.random_holders(sorted(self.done_reports), round_number)
        for slice_index in slice_indices:
            if self.component_by_member:
                yield next(self.random_holders(self._holders(slice_index), round_number))
            elif slice_count > 1 and self.members[slice_index] in self.done_reports:
                yield self.members[slice_index]
            else:
                yield next(random_holders)

    def random_holders(self, holders: Sequence[str], round_number: int) -> Iterator[str]:
        """Yield random members of the sorted `holders` for ever. The sequence is fixed by the seed and the round."""
        rng = random.Random(f"uplink/{self.seed}/{self.task_id}/{round_number}/{len(holders)}")
        while True:
            yield rng.choice(holders)

    def was_asked_for(self, name: str, slice_index: int, slice_count: int) -> bool:
        """Whether the member was asked for this slice."""
        if self.component_by_member:
            return name in self.slice_senders.values() and (slice_index, slice_count) == (0, 1)
        return self.slice_senders.get(slice_index) == name and len(self.slice_senders) == slice_count

    def store_slice(self, slice_index: int, weights: Ref) -> bool:
        """Store a slice, and return whether all slices have arrived."""
        self.slices[slice_index] = weights
        return len(self.slices) == len(self.slice_senders)

    def join_op(self, template: Ref, tag: Tag, excluded_blocks: str) -> RunOp:
        """Return the op that assembles the slices and checks the result against the tensors of `template`.

        Ops get `template` as the input "like". A single slice needs only the check, which is the op "vet".
        """
        if len(self.slices) == 1:
            return RunOp("vet", {"add": self.slices[0], "like": template}, tag, {"without": excluded_blocks})
        slice_inputs = {f"slice{slice_index}": self.slices[slice_index] for slice_index in sorted(self.slices)}
        return RunOp("join", {"like": template, **slice_inputs}, tag, {"without": excluded_blocks})

    def average_components(
        self, examples: Mapping[str, int], template: Ref, tag: Tag, excluded_blocks: str
    ) -> list[Command]:
        """Return the ops that average the components' results, which run in place of `join_op`.

        If a result is refused, its op fails with the tag ("part", member, *epoch).
        """
        assert self.component_by_member
        running_sum = Handle(f"parts-{self.epoch_count}")
        aggregation = Aggregation()
        examples_by_component = [
            sum(examples[name] for name, component in self.component_by_member.items() if component == slice_index)
            for slice_index in self._slice_indices
        ]
        add_ops = [
            accept_update_op(
                aggregation,
                (self.slices[slice_index], n),
                template,
                running_sum,
                ("part", self.slice_senders[slice_index], *self.epoch),
                excluded_blocks,
            )
            for slice_index, n in enumerate(examples_by_component)
        ]
        return [*add_ops, merge_updates_op(aggregation, (), template, running_sum, tag)]

    def waiting(self, awaits_result: bool, since: float) -> Waiting:
        """Describe the wait for the members' iterations or, with `awaits_result`, for the slices of the result."""
        if awaits_result:
            awaited_tasks = tuple(
                name for slice_index, name in self.slice_senders.items() if slice_index not in self.slices
            )
            return Waiting("the cluster's weights", len(self.slices), len(self.slice_senders), awaited_tasks, since)
        awaited_tasks = tuple(name for name in self.members if name not in self.done_reports)
        return Waiting(
            f"consensus ({self.iterations} turns)", len(self.done_reports), len(self.members), awaited_tasks, since
        )

    def clear(self) -> None:
        """Forget the results of a finished round."""
        self.done_reports = {}
        self.slices = {}
        self.slice_senders = {}
        self.error_metrics = UNSET
        self.component_by_member = UNSET
        if self.contacts:
            self.contacts = {}

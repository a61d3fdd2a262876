"""One consensus of a cluster, from the side of its head: links and turns of the members, their error, the hand-in of the result.

| op     | inputs              | numbers in     | outputs | numbers out |
|--------|---------------------|----------------|---------|-------------|
| spread | sketch0, sketch1 …  | m0, m1 …, exact |        | error       |

error: max over the members of |y_i/m_i - sum(y)/sum(m)|, Euclidean norm over all parameters. exact = 1: from the values themselves;
otherwise from their sketches, times sqrt(2): an upper bound of the true error, at most twice as large, with a chance of failure below 1 in 10^4.

Members that move may fall into several parts. Each part agrees by itself, and the head averages one result of each.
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
from fog_learning.protocols.tree.consensus_member import Epoch, sketch_seed
from fog_learning.protocols.tree.graphs import (
    Graph,
    components,
    contact_graph,
    edges_of,
    full_graph,
    iterations_needed,
    make_graph,
    metropolis_weights,
    remove_edges,
    second_eigenvalue,
    subgraph,
)
from fog_learning.protocols.tree.messages import (
    Consensus,
    ConsensusDone,
    ExtendConsensus,
    Lineage,
    ResultRequest,
    StartConsensus,
)
from fog_learning.strategies.commands import accept_update_op, merge_updates_op

DEFAULT_TOLERANCE: Final = 0.4
"""The default of `consensus.tolerance`."""
RELATIVE_ROUNDING_ERROR: Final = 2.0**-20
"""Of a model's norm: what sixteen roundings to float32 can move it, on its way to the root. No turn lowers this."""


class ConsensusLeader(Struct):
    """The state of the newest epoch. An epoch begins from the members' inputs; the head decides when."""

    task_id: str = field(name="me")
    seed: int
    uplink: Literal["sample", "diversity"]
    settings: Consensus = field(name="rules")
    epoch: Epoch = ()
    epoch_count: int = field(default=0, name="epochs")
    members: tuple[str, ...] = ()
    """Members of the epoch, in index order of its graph."""
    broken_links: list[tuple[str, str]] = field(default_factory=list, name="broken")
    """Sorted pairs of members that do not reach each other; a pair stays out until one of them is a new instance."""
    iterations: int = field(default=0, name="turns")
    done_reports: dict[str, ConsensusDone] = field(default_factory=dict, name="settled")
    slice_senders: dict[int, str] = field(default_factory=dict, name="pulled")
    """slice -> member asked for it; '' before a member is."""
    slices: dict[int, Ref] = field(default_factory=dict)
    error: float = 0.0
    error_metrics: Metrics | UnsetType = field(default=UNSET, name="measured")
    """All numbers of `error_op`, until the round ends."""
    contacts: dict[str, dict[str, float]] | UnsetType = UNSET
    """If the members move: member -> neighbour -> job time at which it expects to lose that one."""
    component_by_member: dict[str, int] | UnsetType = field(default=UNSET, name="parts")
    """Member -> its part of the epoch's graph, if there are several."""

    # -- graphs ----------------------------------------------------------------------------

    def build_graph(self, n: int) -> Graph:
        """Graph of n members that all reach each other."""
        settings = self.settings
        return make_graph(settings.graph, n, self.seed, settings.radius, settings.degree, settings.rewire)

    def iterations_for(self, graph: Graph) -> int:
        """Turns of a consensus on this graph, by the rules of the job; with `auto` an estimate."""
        if len(graph) < 2:
            return 0
        settings = self.settings
        if settings.turns and settings.turns != "auto":
            return min(settings.max_turns, settings.turns)
        max_eigenvalue = max(
            second_eigenvalue(metropolis_weights(subgraph(graph, component))) for component in components(graph)
        )
        return min(
            settings.max_turns,
            iterations_needed(
                max_eigenvalue, min(0.9, settings.tolerance or DEFAULT_TOLERANCE) if settings.turns else settings.shrink
            ),
        )

    def record_contacts(self, name: str, contacts: Mapping[str, float] | UnsetType, now: float) -> None:
        """Note the contacts of a member that is ready."""
        if contacts is not UNSET and self.contacts is not UNSET:
            self.contacts[name] = {other: now + seconds for other, seconds in contacts.items()}

    def retry_needed_links(self, names: Sequence[str]) -> None:
        """Try broken links again that a cluster of these sorted names needs to be connected, so that no member stays out for ever."""
        connected_components = components(remove_edges(full_graph(len(names)), self._broken_edges(names)))
        component_of = {
            names[index]: component_index
            for component_index, component in enumerate(connected_components)
            for index in component
        }
        self.broken_links = [(a, b) for a, b in self.broken_links if component_of.get(a) == component_of.get(b)]

    def break_links(self, name: str, missing: tuple[str, ...]) -> None:
        """The members in `missing` are silent towards `name`: break these links."""
        self.broken_links = sorted({*self.broken_links, *((min(name, other), max(name, other)) for other in missing)})

    def restore_links_of(self, name: str) -> None:
        """The member is a new instance: try its broken links again."""
        self.broken_links = [pair for pair in self.broken_links if name not in pair]

    def _broken_edges(self, names: Sequence[str]) -> set[tuple[int, int]]:
        """The broken pairs as indices into these sorted names."""
        return {(names.index(a), names.index(b)) for a, b in self.broken_links if a in names and b in names}

    # -- an epoch --------------------------------------------------------------------------

    def begin_epoch(
        self, examples: dict[str, int], lineage: Lineage, round_number: int, now: float = 0.0, share_s: float = 0.0
    ) -> list[Command]:
        """Begin an epoch from the inputs of these members, in round `number`. examples: by name, sorted; line: that of the call, then this
        instance's. share_s: seconds to send one share."""
        names = list(examples)
        graph = self.build_graph(len(names))
        broken_edges = self._broken_edges(names)
        self.component_by_member = UNSET
        if self.contacts is not UNSET:
            for one, other in self.broken_links:
                self.contacts.get(one, {}).pop(other, None)
            graph = contact_graph(
                names, self.contacts, now, lambda links: self.iterations_for(links) * max(map(len, links)) * share_s
            )
            if len(connected_components := components(graph)) > 1:
                self.component_by_member = {
                    names[index]: component_index
                    for component_index, component in enumerate(connected_components)
                    for index in component
                }
        elif broken_edges & edges_of(graph):
            graph = remove_edges(graph, broken_edges)
            component = components(graph)[0]  # members outside the largest part sit this round out
            graph, names = subgraph(graph, component), [names[old_index] for old_index in component]
        self.members, self.iterations = (
            tuple(names),
            2 * self.iterations // 3 if self.settings.turns == "auto" else self.iterations_for(graph),
        )
        self.done_reports, self.slice_senders, self.slices = {}, {}, {}
        self.epoch_count += 1
        self.epoch = (*lineage, self.epoch_count, round_number)
        mixing_weights, max_examples = metropolis_weights(graph), max(examples[name] for name in names)
        return [
            Send(
                name,
                StartConsensus(
                    self.epoch, self.iterations, {names[j]: mixing_weights[i][j] for j in graph[i]}, max_examples
                ),
                latest=True,
            )
            for i, name in enumerate(names)
        ]

    def record_done(self, name: str, message: ConsensusDone) -> bool:
        """A member's turns are done; returns whether those of all members are."""
        self.done_reports[name] = message
        return len(self.done_reports) == len(self.members)

    def error_op(self) -> RunOp:
        """The op that measures the error; it ends with `tag`."""
        reports = [self.done_reports[name] for name in self.members]
        params: dict[str, float | int | str] = {f"m{i}": report.mass for i, report in enumerate(reports)}
        params["exact"] = int(all(report.is_exact for report in reports))
        if self.component_by_member:
            params |= {f"part{i}": self.component_by_member[name] for i, name in enumerate(self.members)}
        return RunOp(
            "spread", {f"sketch{i}": report.sketch for i, report in enumerate(reports)}, self.error_op_tag, params
        )

    def measure_error(self, template: Ref, excluded_blocks: str) -> list[Command]:
        """As `error_op`. With `turns: auto` it also measures the length of the mean update from the weights `template`."""
        error_op, base_sketch = self.error_op(), Handle("base-sketch")
        if self.settings.turns != "auto":
            return [error_op]
        sketch_params: OpParams = {
            "size": self.settings.sketch,
            "seed": sketch_seed(self.seed, self.epoch, self.iterations),
            "without": excluded_blocks,
        }
        return [
            RunOp("sketch", {"value": template}, ("based",), sketch_params, {"sketch": base_sketch}),
            replace(
                error_op,
                refs={**error_op.refs, f"sketch{len(self.members)}": base_sketch},
                numbers={**error_op.numbers, "base": 1},
            ),
        ]

    def error_bound(self) -> float:
        """How far the pulled result is at most from the mean of the members' inputs."""
        return self._combined_error(self.slice_senders.values()) + self._rounding_error

    @property
    def _rounding_error(self) -> float:
        return RELATIVE_ROUNDING_ERROR * (self.error_metrics or {}).get("norm", 0.0)

    def _error_of(self, name: str) -> float:
        return (self.error_metrics or {}).get(f"error{self.members.index(name)}", self.error)

    def _combined_error(self, senders: Iterable[str]) -> float:
        """Parts are averaged, whereas each slice may hold all of its member's error."""
        errors = [self._error_of(name) for name in senders]
        return max(errors) if self.component_by_member else math.hypot(*errors)

    def _holders(self, slice_index: int) -> list[str]:
        """Members that hold this slice of the result, or that of this part."""
        return [
            name
            for name in sorted(self.done_reports)
            if not self.component_by_member or self.component_by_member[name] == slice_index
        ]

    @property
    def _slice_indices(self) -> range:
        """The parts of the graph, or else the slices of the result."""
        return range(
            len(set(self.component_by_member.values()))
            if self.component_by_member
            else len(self.members)
            if self.uplink == "diversity"
            else 1
        )

    @property
    def is_result_available(self) -> bool:
        """Whether the members that are left hold the whole result."""
        return all(map(self._holders, self._slice_indices))

    @property
    def error_op_tag(self) -> tuple[str | int, ...]:
        """Tag of the op that measures these turns of this epoch."""
        return ("spread", self.iterations, *self.epoch)

    def add_iterations_if_needed(self) -> list[Command]:
        """Add turns if the error is too large and all members are still there; otherwise []."""
        settings = self.settings
        if self.iterations >= settings.max_turns or len(self.done_reports) < len(self.members):
            return []
        if 0.0 < settings.max_error < self.error:
            extra_iterations = self.iterations
        elif self.error_metrics and "step" in self.error_metrics:
            error = self._combined_error(
                self._choose_senders(self._slice_indices, len(self._slice_indices), self.epoch[-1])
            )
            if (
                error
                <= max(self._rounding_error, (settings.tolerance or DEFAULT_TOLERANCE) * self.error_metrics["step"])
                or self.error <= self._rounding_error
            ):
                return []
            extra_iterations = self.iterations // 4
        else:
            return []
        self.iterations, self.done_reports = min(settings.max_turns, self.iterations + max(1, extra_iterations)), {}
        return [Send(name, ExtendConsensus(self.epoch, self.iterations)) for name in self.members]

    # -- the result ------------------------------------------------------------------------

    def request_result(self, round_number: int, from_one_member: bool = False) -> list[Command]:
        """Ask for the result. uplink: sample, and `from_one_member`: all of it from one member; diversity: a slice from each."""
        slice_count = 1 if from_one_member else len(self._slice_indices)
        self.slice_senders, self.slices = dict.fromkeys(range(slice_count), ""), {}
        return self._request_slices(list(range(slice_count)), round_number)

    def on_member_lost(self, name: str, round_number: int) -> list[Command]:
        """A member is gone: ask others for its slices, as their values hold its data, too."""
        self.done_reports.pop(name, None)
        return (
            self._request_slices(
                [
                    slice_index
                    for slice_index, sender in self.slice_senders.items()
                    if sender == name and slice_index not in self.slices
                ],
                round_number,
            )
            if self.is_result_available
            else []
        )

    def _request_slices(self, slice_indices: list[int], round_number: int) -> list[Command]:
        slice_count = len(self.slice_senders)
        self.slice_senders.update(
            zip(slice_indices, self._choose_senders(slice_indices, slice_count, round_number), strict=True)
        )
        return [
            Send(
                self.slice_senders[slice_index],
                ResultRequest(self.epoch)
                if self.component_by_member
                else ResultRequest(self.epoch, slice_index, slice_count),
            )
            for slice_index in slice_indices
        ]

    def _choose_senders(self, slice_indices: Iterable[int], slice_count: int, round_number: int) -> Iterator[str]:
        """The owner of each slice, or else a random member that holds it. Choosing by error instead could favour one member's data in every round."""
        random_holders = self.random_holders(sorted(self.done_reports), round_number)
        for slice_index in slice_indices:
            if self.component_by_member:
                yield next(self.random_holders(self._holders(slice_index), round_number))
            else:
                yield (
                    self.members[slice_index]
                    if slice_count > 1 and self.members[slice_index] in self.done_reports
                    else next(random_holders)
                )

    def random_holders(self, holders: Sequence[str], round_number: int) -> Iterator[str]:
        """Random members of the sorted `holders` to ask in round `number`, a function of the seed."""
        rng = random.Random(f"uplink/{self.seed}/{self.task_id}/{round_number}/{len(holders)}")
        while True:
            yield rng.choice(holders)

    def was_asked_for(self, name: str, slice_index: int, slice_count: int) -> bool:
        """Whether the member was asked for this slice."""
        if self.component_by_member:
            return name in self.slice_senders.values() and (slice_index, slice_count) == (0, 1)
        return self.slice_senders.get(slice_index) == name and len(self.slice_senders) == slice_count

    def store_slice(self, slice_index: int, weights: Ref) -> bool:
        """Take a slice; returns whether all are there."""
        self.slices[slice_index] = weights
        return len(self.slices) == len(self.slice_senders)

    def join_op(self, template: Ref, tag: Tag, excluded_blocks: str) -> RunOp:
        """The op that checks the result beside weights of the same form, and puts its slices together."""
        if len(self.slices) == 1:
            return RunOp("vet", {"add": self.slices[0], "like": template}, tag, {"without": excluded_blocks})
        return RunOp(
            "join",
            {
                "like": template,
                **{f"slice{slice_index}": self.slices[slice_index] for slice_index in sorted(self.slices)},
            },
            tag,
            {"without": excluded_blocks},
        )

    def average_components(
        self, examples: Mapping[str, int], template: Ref, tag: Tag, excluded_blocks: str
    ) -> list[Command]:
        """In place of `join_op`: the ops that average the parts' results. One that is refused fails with the tag ("part", member, *epoch)."""
        assert self.component_by_member
        running_sum, aggregation = Handle(f"parts-{self.epoch_count}"), Aggregation()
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
        """For the members' turns or, pulling, for the result."""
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
        self.done_reports, self.slices, self.slice_senders = {}, {}, {}
        self.error_metrics, self.component_by_member, self.contacts = UNSET, UNSET, self.contacts and {}

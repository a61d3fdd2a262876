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

from fog_common.runtime.machine import Command, Handle, Numbers, OpNumbers, Ref, Run, Send, Tag, Waiting
from fog_learning.job.aggregation import Aggregation
from fog_learning.protocols.tree.consensus_member import Epoch, sketch_seed
from fog_learning.protocols.tree.graphs import (
    Graph,
    components,
    edges_of,
    full,
    in_contact,
    make_graph,
    metropolis,
    second_eigenvalue,
    subgraph,
    turns_needed,
    without,
)
from fog_learning.protocols.tree.messages import Consensus, Line, More, Neighbours, Pull, Settled
from fog_learning.strategies.commands import merge, take

TOLERANCE: Final = 0.4
"""The default of `consensus.tolerance`."""
ROUNDED: Final = 2.0**-20
"""Of a model's norm: what sixteen roundings to float32 can move it, on its way to the root. No turn lowers this."""


class Agreement(Struct):
    """The state of the newest epoch. An epoch begins from the members' inputs; the head decides when."""

    me: str
    seed: int
    uplink: Literal["sample", "diversity"]
    rules: Consensus
    epoch: Epoch = ()
    epochs: int = 0
    members: tuple[str, ...] = ()
    """Members of the epoch, in index order of its graph."""
    broken: list[tuple[str, str]] = field(default_factory=list)
    """Sorted pairs of members that do not reach each other; a pair stays out until one of them is a new instance."""
    turns: int = 0
    settled: dict[str, Settled] = field(default_factory=dict)
    pulled: dict[int, str] = field(default_factory=dict)
    """slice -> member asked for it; '' before a member is."""
    slices: dict[int, Ref] = field(default_factory=dict)
    error: float = 0.0
    measured: Numbers | UnsetType = UNSET
    """All numbers of `spread`, until the round ends."""
    contacts: dict[str, dict[str, float]] | UnsetType = UNSET
    """If the members move: member -> neighbour -> job time at which it expects to lose that one."""
    parts: dict[str, int] | UnsetType = UNSET
    """Member -> its part of the epoch's graph, if there are several."""

    # -- graphs ----------------------------------------------------------------------------

    def graph(self, n: int) -> Graph:
        """Graph of n members that all reach each other."""
        rules = self.rules
        return make_graph(rules.graph, n, self.seed, rules.radius, rules.degree, rules.rewire)

    def turns_on(self, graph: Graph) -> int:
        """Turns of a consensus on this graph, by the rules of the job; with `auto` an estimate."""
        if len(graph) < 2:
            return 0
        rules = self.rules
        if rules.turns and rules.turns != "auto":
            return min(rules.max_turns, rules.turns)
        slowest = max(second_eigenvalue(metropolis(subgraph(graph, part))) for part in components(graph))
        return min(rules.max_turns, turns_needed(slowest, min(0.9, rules.tolerance or TOLERANCE) if rules.turns else rules.shrink))

    def hear(self, name: str, contacts: Mapping[str, float] | UnsetType, now: float) -> None:
        """Note the contacts of a member that is ready."""
        if contacts is not UNSET and self.contacts is not UNSET:
            self.contacts[name] = {other: now + seconds for other, seconds in contacts.items()}

    def mend(self, names: Sequence[str]) -> None:
        """Try broken links again that a cluster of these sorted names needs to be connected, so that no member stays out for ever."""
        pieces = components(without(full(len(names)), self._broken(names)))
        part = {names[index]: number for number, each in enumerate(pieces) for index in each}
        self.broken = [(a, b) for a, b in self.broken if part.get(a) == part.get(b)]

    def stuck(self, name: str, missing: tuple[str, ...]) -> None:
        """The members in `missing` are silent towards `name`: break these links."""
        self.broken = sorted({*self.broken, *((min(name, other), max(name, other)) for other in missing)})

    def renewed(self, name: str) -> None:
        """The member is a new instance: try its broken links again."""
        self.broken = [pair for pair in self.broken if name not in pair]

    def _broken(self, names: Sequence[str]) -> set[tuple[int, int]]:
        """The broken pairs as indices into these sorted names."""
        return {(names.index(a), names.index(b)) for a, b in self.broken if a in names and b in names}

    # -- an epoch --------------------------------------------------------------------------

    def begin(self, examples: dict[str, int], line: Line, number: int, now: float = 0.0, share_s: float = 0.0) -> list[Command]:
        """Begin an epoch from the inputs of these members, in round `number`. examples: by name, sorted; line: that of the call, then this
        instance's. share_s: seconds to send one share."""
        names = list(examples)
        graph = self.graph(len(names))
        broken = self._broken(names)
        self.parts = UNSET
        if self.contacts is not UNSET:
            for one, other in self.broken:
                self.contacts.get(one, {}).pop(other, None)
            graph = in_contact(names, self.contacts, now, lambda links: self.turns_on(links) * max(map(len, links)) * share_s)
            if len(parts := components(graph)) > 1:
                self.parts = {names[index]: at for at, part in enumerate(parts) for index in part}
        elif broken & edges_of(graph):
            graph = without(graph, broken)
            part = components(graph)[0]  # members outside the largest part sit this round out
            graph, names = subgraph(graph, part), [names[old] for old in part]
        self.members, self.turns = tuple(names), 2 * self.turns // 3 if self.rules.turns == "auto" else self.turns_on(graph)
        self.settled, self.pulled, self.slices = {}, {}, {}
        self.epochs += 1
        self.epoch = (*line, self.epochs, number)
        rows, most = metropolis(graph), max(examples[name] for name in names)
        return [
            Send(name, Neighbours(self.epoch, self.turns, {names[j]: rows[i][j] for j in graph[i]}, most), latest=True)
            for i, name in enumerate(names)
        ]

    def settle(self, name: str, message: Settled) -> bool:
        """A member's turns are done; returns whether those of all members are."""
        self.settled[name] = message
        return len(self.settled) == len(self.members)

    def spread(self) -> Run:
        """The op that measures the error; it ends with `tag`."""
        settled = [self.settled[name] for name in self.members]
        numbers: dict[str, float | int | str] = {f"m{i}": each.mass for i, each in enumerate(settled)}
        numbers["exact"] = int(all(each.exact for each in settled))
        if self.parts:
            numbers |= {f"part{i}": self.parts[name] for i, name in enumerate(self.members)}
        return Run("spread", {f"sketch{i}": each.sketch for i, each in enumerate(settled)}, self.tag, numbers)

    def measure(self, like: Ref, without: str) -> list[Command]:
        """As `spread`. With `turns: auto` it also measures the length of the mean update from the weights `like`."""
        spread, base = self.spread(), Handle("base-sketch")
        if self.rules.turns != "auto":
            return [spread]
        drawn: OpNumbers = {"size": self.rules.sketch, "seed": sketch_seed(self.seed, self.epoch, self.turns), "without": without}
        return [
            Run("sketch", {"value": like}, ("based",), drawn, {"sketch": base}),
            replace(spread, refs={**spread.refs, f"sketch{len(self.members)}": base}, numbers={**spread.numbers, "base": 1}),
        ]

    def bound(self) -> float:
        """How far the pulled result is at most from the mean of the members' inputs."""
        return self._error_from(self.pulled.values()) + self._rounding

    @property
    def _rounding(self) -> float:
        return ROUNDED * (self.measured or {}).get("norm", 0.0)

    def _error_of(self, name: str) -> float:
        return (self.measured or {}).get(f"error{self.members.index(name)}", self.error)

    def _error_from(self, givers: Iterable[str]) -> float:
        """Parts are averaged, whereas each slice may hold all of its member's error."""
        errors = [self._error_of(name) for name in givers]
        return max(errors) if self.parts else math.hypot(*errors)

    def _holders(self, part: int) -> list[str]:
        """Members that hold this slice of the result, or that of this part."""
        return [name for name in sorted(self.settled) if not self.parts or self.parts[name] == part]

    @property
    def _pieces(self) -> range:
        """The parts of the graph, or else the slices of the result."""
        return range(len(set(self.parts.values())) if self.parts else len(self.members) if self.uplink == "diversity" else 1)

    @property
    def intact(self) -> bool:
        """Whether the members that are left hold the whole result."""
        return all(map(self._holders, self._pieces))

    @property
    def tag(self) -> tuple[str | int, ...]:
        """Tag of the op that measures these turns of this epoch."""
        return ("spread", self.turns, *self.epoch)

    def more(self) -> list[Command]:
        """Add turns if the error is too large and all members are still there; otherwise []."""
        rules = self.rules
        if self.turns >= rules.max_turns or len(self.settled) < len(self.members):
            return []
        if 0.0 < rules.max_error < self.error:
            further = self.turns
        elif self.measured and "step" in self.measured:
            error = self._error_from(self._givers(self._pieces, len(self._pieces), self.epoch[-1]))
            if error <= max(self._rounding, (rules.tolerance or TOLERANCE) * self.measured["step"]) or self.error <= self._rounding:
                return []
            further = self.turns // 4
        else:
            return []
        self.turns, self.settled = min(rules.max_turns, self.turns + max(1, further)), {}
        return [Send(name, More(self.epoch, self.turns)) for name in self.members]

    # -- the result ------------------------------------------------------------------------

    def pull(self, number: int, whole: bool = False) -> list[Command]:
        """Ask for the result. uplink: sample, and `whole`: all of it from one member; diversity: a slice from each."""
        of = 1 if whole else len(self._pieces)
        self.pulled, self.slices = dict.fromkeys(range(of), ""), {}
        return self._ask(list(range(of)), number)

    def lost(self, name: str, number: int) -> list[Command]:
        """A member is gone: ask others for its slices, as their values hold its data, too."""
        self.settled.pop(name, None)
        return self._ask([part for part, asked in self.pulled.items() if asked == name and part not in self.slices], number) if self.intact else []

    def _ask(self, parts: list[int], number: int) -> list[Command]:
        of = len(self.pulled)
        self.pulled.update(zip(parts, self._givers(parts, of, number), strict=True))
        return [Send(self.pulled[part], Pull(self.epoch) if self.parts else Pull(self.epoch, part, of)) for part in parts]

    def _givers(self, parts: Iterable[int], of: int, number: int) -> Iterator[str]:
        """The owner of each slice, or else a random member that holds it. Choosing by error instead could favour one member's data in every round."""
        draws = self.draws(sorted(self.settled), number)
        for part in parts:
            if self.parts:
                yield next(self.draws(self._holders(part), number))
            else:
                yield self.members[part] if of > 1 and self.members[part] in self.settled else next(draws)

    def draws(self, holders: Sequence[str], number: int) -> Iterator[str]:
        """Random members of the sorted `holders` to ask in round `number`, a function of the seed."""
        dice = random.Random(f"uplink/{self.seed}/{self.me}/{number}/{len(holders)}")
        while True:
            yield dice.choice(holders)

    def asked(self, name: str, part: int, of: int) -> bool:
        """Whether the member was asked for this slice."""
        if self.parts:
            return name in self.pulled.values() and (part, of) == (0, 1)
        return self.pulled.get(part) == name and len(self.pulled) == of

    def take(self, part: int, weights: Ref) -> bool:
        """Take a slice; returns whether all are there."""
        self.slices[part] = weights
        return len(self.slices) == len(self.pulled)

    def join(self, like: Ref, tag: Tag, without: str) -> Run:
        """The op that checks the result beside weights of the same form, and puts its slices together."""
        if len(self.slices) == 1:
            return Run("vet", {"add": self.slices[0], "like": like}, tag, {"without": without})
        return Run("join", {"like": like, **{f"slice{part}": self.slices[part] for part in sorted(self.slices)}}, tag, {"without": without})

    def average(self, examples: Mapping[str, int], like: Ref, tag: Tag, without: str) -> list[Command]:
        """In place of `join`: the ops that average the parts' results. One that is refused fails with the tag ("part", member, *epoch)."""
        assert self.parts
        total, rules = Handle(f"parts-{self.epochs}"), Aggregation()
        rows = [sum(examples[name] for name, own in self.parts.items() if own == part) for part in self._pieces]
        adding = [take(rules, (self.slices[part], n), like, total, ("part", self.pulled[part], *self.epoch), without) for part, n in enumerate(rows)]
        return [*adding, merge(rules, (), like, total, tag)]

    def waiting(self, pulling: bool, since: float) -> Waiting:
        """For the members' turns or, pulling, for the result."""
        if pulling:
            who = tuple(name for part, name in self.pulled.items() if part not in self.slices)
            return Waiting("the cluster's weights", len(self.slices), len(self.pulled), who, since)
        who = tuple(name for name in self.members if name not in self.settled)
        return Waiting(f"consensus ({self.turns} turns)", len(self.settled), len(self.members), who, since)

    def clear(self) -> None:
        """Forget the results of a finished round."""
        self.settled, self.slices, self.pulled = {}, {}, {}
        self.measured, self.parts, self.contacts = UNSET, UNSET, self.contacts and {}

"""A peer of gossip: a node with data (protocol and ops: fog_learning.methods.gossip.method)."""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterable
from typing import Final, Literal

from msgspec import UNSET, UnsetType, field

from fog_common.runtime.machine import (
    Cast,
    Command,
    Delivered,
    Event,
    Failed,
    Joined,
    Left,
    Measure,
    Nearby,
    Numbers,
    Peer,
    Ran,
    Ref,
    Rewound,
    Run,
    Save,
    Send,
    Started,
    Waiting,
    Woke,
)
from fog_common.wire.control.slots import Slots
from fog_learning.core.op import FINAL
from fog_learning.methods.gossip.messages import AskModel, Cut, Halted, Here, InRange, Instance, Model, Plan, Report, Silent, Told
from fog_learning.protocols.evaluator.remote import ModelRated, RateModel
from fog_learning.protocols.rounds.learner_state import LearnerState
from fog_learning.protocols.rounds.strikes import MOST_EXAMPLES
from fog_learning.protocols.rounds.timers import Alarm
from fog_learning.protocols.rounds.train_metrics import measure_loss, train_metrics
from fog_learning.protocols.tree.consensus_member import Epoch, Mixing, Share
from fog_learning.protocols.tree.graphs import Graph, in_contact, make_graph, metropolis, over_sites, without

TRANSFER_SLACK: Final = 20.0
"""A model may take so many times as long as its link's rate allows, because a slow link is often down as well, and slower up than down."""
_OPS = {
    "init": "creating the initial weights",
    "trained": "training",
    "paired": "averaging",
    "mixed": "averaging",
    "settled": "averaging",
    "tracked": "averaging",
    "evaluated": "the evaluation",
}


def instance_of(peer: Peer) -> Instance:
    return (peer.task, peer.since, peer.incarnation)


def crew_of(peers: Iterable[Peer], cuts: Iterable[Cut] = ()) -> int:
    """Number of this set of instances and cuts (a crc32): two sets share a number with a chance of 1 in 4 billion."""
    parts = [f"{peer.task}/{peer.since}/{peer.incarnation}" for peer in sorted(peers, key=lambda peer: peer.task)]
    return zlib.crc32(";".join([*parts, *(str(cut) for cut in sorted(cuts))]).encode())


class GossipPeer(Alarm, kw_only=True):
    """In each round it trains, averages with its neighbours, saves, and reports to the observer. When peers come or go, all meet first."""

    plan: Plan
    me: str
    slot: int
    seed: int
    rounds: int
    observer: str = "observer"
    """Task id; this default serves while the observer is away at the start."""
    phase: Literal["starting", "meeting", "fetching", "training", "linking", "mixing", "settling", "done"] = "starting"
    peers: dict[str, Peer] = field(default_factory=dict)
    crew: int = 0
    here: dict[str, Here] = field(default_factory=dict)
    """Peer -> its word in the present meeting."""
    meeting: int = 0
    """Number of the present meeting: the highest that this peer has begun or heard of."""
    asked: dict[int, str] = field(default_factory=dict)
    """Round -> the observer that asked for a model before there was one."""
    gift: Model | None = None
    """Another peer's model for this newcomer; it may come before this peer needs it."""
    done: int = 0
    """Rounds finished by this peer."""
    new: bool = True
    """This peer has not finished a round yet."""
    weights: Ref | None = None
    input: Ref | None = None
    """Weights trained in the round after `done`, not mixed yet."""
    correction: Ref | None = None
    """tracking: c_i, added to each gradient; None: 0."""
    examples: int = 0
    """n_i: training rows of the slot."""
    loss: float | None = 0.0
    begun: int = 0
    mixing: Mixing = field(default_factory=Mixing)
    cuts: list[Cut] = field(default_factory=list)
    """Dead links, including those of instances that this peer does not know yet."""
    waited: tuple[int, int, int] = (0, 0, 0)
    """(meeting, round, turn) whose shares this peer waits for."""
    waits_since: float = 0.0
    stuck_at: float | None = None
    """Job time at which this peer asks for silent neighbours."""
    since: float = 0.0
    first: int = 0
    """With compression: digest of the first weights; 0 once an exchange has changed them."""
    metrics: Numbers | UnsetType = UNSET
    """A Learner's `train_NAME` of the last training."""
    state: LearnerState | UnsetType = UNSET
    skipped: int = 0
    """Rounds up to `done` that have passed since this peer last trained its model."""
    nearby: Nearby | UnsetType = UNSET
    """If the peers move."""
    in_range: dict[str, list[InRange]] | UnsetType = UNSET
    """Peer -> its words for this exchange and the next."""
    size_bytes: int | UnsetType = UNSET
    """Of the model."""
    training: bool = False
    """The training `begun` still runs, and serves the round after `done`. It outlasts meetings, which may come more often than it could end."""

    def react(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self._know(roster)
                self.crew, self.since = crew_of(self.peers.values()), now
                return [Run(self.mixing.channel.first_op, {}, ("init",), {"layers": "", "slot": self.slot})]
            case Rewound(_, roster):
                self.training = False
                self._know(roster)
                return self._meet(now)
            case Joined(peer) if peer.role == "peer":
                self.peers = dict(sorted({**self.peers, peer.task: peer}.items()))
                return self._meet(now)
            case Left(peer) if peer.role == "peer":
                self.peers = {name: other for name, other in self.peers.items() if name != peer.task}
                return self._meet(now)
            case Joined(peer) if peer.role == "observer":
                self.observer = peer.task
            case Delivered(sender, Here() as here):
                learnt = self._learn(here.cuts, now)
                return [*learnt, *self._heard(sender, here, now)] if here.crew == self.crew else learnt
            case Delivered(sender, Silent() as silent) if silent.crew == self.crew and self.me in silent.missing and sender in self.peers:
                return self._missed(sender, silent, now)
            case Nearby():
                self.nearby = event
            case Delivered(sender, InRange() as said) if said.epoch[1:] == self._epoch()[1:]:
                return self._link(sender, said, now)
            case Woke():
                return self._woke(now)
            case Delivered(_, Model() as model) if model.crew == self.crew and self.new:
                self.gift = model
                return self._train(now) if self.phase == "fetching" else []
            case Delivered(sender, Share() as share) if share.epoch[1:] == self._epoch()[1:]:
                return self._mixed(self.mixing.hear(sender, share), now)
            case Delivered(sender, AskModel(number)):
                if self.weights is not None:
                    return [self._tell(sender, number)]
                self.asked[number] = sender
            case Delivered(sender, RateModel(ticket, _, weights)) if sender == self.observer:
                own = {"own": self.state.newest} if self.state and self.state.newest is not None else {}
                final = {FINAL: 1} if ticket[1] == 0 else {}  # the observer's number for the result
                return [Run("evaluate_local", {"weights": weights, **own}, ("evaluated", *ticket), {"slot": self.slot, "layers": "", **final})]
            case Ran(("evaluated", instance, request), _, numbers):
                return [Send(self.observer, ModelRated((int(instance), int(request)), numbers))]
            case Ran(("init",), refs, numbers):
                self.weights, self.examples = refs.get("reference") or refs["weights"], int(numbers["examples"])
                self.first = int(numbers.get("digest", 0))
                self.size_bytes = int(numbers.get("bytes", 0))
                told, self.asked = [self._tell(sender, number) for number, sender in self.asked.items()], {}
                self.meeting = max(1, self.meeting)
                return [*told, *self._announce(now)]
            case Ran(("trained", begun), refs, numbers) if begun == self.begun and self.training:
                self.training = False
                self.input, self.examples, self.loss = refs["weights"], int(numbers["examples"]), numbers.get("loss")
                self.metrics = train_metrics(numbers) or UNSET
                if self.state:
                    self.state.trained(refs)
                    self.state.commit()
                return self._mix(now) if self.phase == "training" else []
            case Ran(("settled", *epoch), refs) if tuple(epoch) == self.mixing.epoch and self.phase == "settling":
                return self._settled(refs["weights"], now)
            case Ran(("tracked", *epoch), refs) if tuple(epoch) == self.mixing.epoch and self.phase == "settling":
                self.weights, self.correction = refs["weights"], refs["correction"]
                return self._rest(now)
            case Ran(("sketched", *epoch), refs, numbers) if tuple(epoch) == self.mixing.epoch and self.phase == "settling":
                return self._over(refs["sketch"], numbers.get("exact", 0.0) == 1.0, now)
            case Ran():
                return self._mixed(self.mixing.ran(event), now)
            case Failed((what, *_), why):
                self.training = False
                return [Send(self.observer, Halted(f"{_OPS.get(str(what), str(what))} failed in round {self.done + 1}: {why}"), latest=True)]
        return []

    def waiting(self, now: float) -> Waiting | None:
        match self.phase:
            case "meeting":
                who = tuple(name for name in self.peers if name not in self.here)
                return Waiting("peers to report their progress", len(self.here), len(self.peers), who, self.since)
            case "linking":
                who = tuple(sorted(self.peers.keys() - self._in_range().keys()))
                return Waiting("peers to name their neighbours", len(self.peers) - len(who), len(self.peers), who, self.since)
            case "fetching":
                return Waiting("a neighbour's model", since=self.since)
            case "mixing" if missing := self.mixing.missing():
                what = f"neighbours (turn {self.mixing.turn + 1} of {self.mixing.turns})"
                return Waiting(what, len(self.mixing.links) - len(missing), len(self.mixing.links), missing, self.since, self.stuck_at)
        return None

    def times(self) -> tuple[float | None, ...]:
        return (self.stuck_at,)

    def progress(self) -> int:
        return min(self.done + 1, self.rounds)

    def _know(self, roster: tuple[Peer, ...]) -> None:
        self.peers = {peer.task: peer for peer in sorted(roster, key=lambda peer: peer.task) if peer.role == "peer"}
        self.observer = next((peer.task for peer in roster if peer.role == "observer"), self.observer)

    def _tell(self, observer: str, number: int) -> Send:
        assert self.weights is not None
        return Send(observer, Told(number, self.weights, self.done - self.skipped, self.examples))

    # -- the crew has changed --------------------------------------------------------------

    def _meet(self, now: float, meeting: int = 0) -> list[Command]:
        """Begin again with these peers; ends of ops for the old crew are ignored. meeting: that of another peer; 0: call a new one."""
        known = {peer.task: (peer.since, peer.incarnation) for peer in self.peers.values()}
        self.cuts = [cut for cut in self.cuts if not any(end[0] in known and known[end[0]] > end[1:] for end in cut)]
        crew = crew_of(self.peers.values(), self._dead())
        if crew != self.crew:
            self.crew, self.gift, self.correction = crew, None, None
        self.here, self.meeting = {}, meeting or self.meeting + 1
        self.mixing, self.since, self.stuck_at = Mixing(clip=self.mixing.clip, copies=self.mixing.copies), now, None
        self.mixing.channel.restart()
        return [] if self.weights is None else self._announce(now)

    def _announce(self, now: float) -> list[Command]:
        """Say in the present meeting where this peer is."""
        self.phase = "meeting"
        first = self.first if self.new and not self.done else 0
        mine = Here(self.crew, self.done + 1, self.new, self.meeting, tuple(self.cuts), self.examples, first)
        self.here[self.me] = mine
        return [Cast("peer", mine, latest=True), *self._go_on(now)]

    def _heard(self, sender: str, here: Here, now: float) -> list[Command]:
        """Follow a peer into a later meeting: it begins again after a change that perhaps only it has seen."""
        if here.meeting < self.meeting or (here.meeting == self.meeting and sender in self.here):
            return []
        commands = self._meet(now, here.meeting) if here.meeting > self.meeting else []
        self.here[sender] = here
        return [*commands, *(self._go_on(now) if self.phase == "meeting" else [])]

    def _go_on(self, now: float) -> list[Command]:
        """Go on from the newest round once all peers have announced theirs."""
        if not self.peers.keys() <= self.here.keys():
            return []
        target = max(here.next for here in self.here.values())
        commands: list[Command] = []
        if self.first and all(here.first == self.first for here in self.here.values()):
            self.mixing.channel.restart(self.weights)
        if any(here.next < target for here in self.here.values()):  # all peers see this, so all corrections begin anew
            self.correction = None
        if self.done + 1 < target:  # the other peers are ahead: the trained, unmixed weights become this peer's model
            first, self.done = self.done + 1, target - 1
            trained = None if self.plan.tracking else self.input  # with tracking it holds z_i, too, and the step is lost
            self.weights, self.input, self.training = trained or self.weights, None, False
            self.skipped = self.done - first + (0 if trained else self.skipped + 1)
            commands += self._report(Report(self.done, 0, Slots(), {}, first=first))
        givers = [name for name in self.peers if self.here[name].next == target and not self.here[name].new]
        strangers = [name for name in self.peers if self.here[name].new and target > 1]
        if givers and givers[0] == self.me:
            assert self.weights is not None
            commands += [Send(name, Model(self.crew, self.weights)) for name in strangers]
        if self.me in strangers and givers and self.gift is None:
            self.phase, self.since = "fetching", now
            return commands
        return [*commands, *(self._mix(now) if self.input is not None else self._train(now))]

    # -- dead links ------------------------------------------------------------------------

    def _dead(self) -> list[Cut]:
        """Cuts between the present peers."""
        live = {instance_of(peer) for peer in self.peers.values()}
        return [cut for cut in self.cuts if set(cut) <= live]

    def _learn(self, cuts: Iterable[Cut], now: float) -> list[Command]:
        """Take over cuts of other peers; if one concerns the present crew, all peers meet again."""
        if new := set(cuts) - set(self.cuts):
            before = self._dead()
            self.cuts = sorted({*self.cuts, *new})
            return self._meet(now) if self._dead() != before else []
        return []

    @property
    def _stall_s(self) -> float:
        """Silence after which a link may be dead. A peer on a slow link holds up its neighbours, and they hold up theirs."""
        slowest_bytes_s = min((peer.link.bandwidth_bytes_s or math.inf for peer in self.peers.values()), default=math.inf)
        return max(self.plan.consensus.stall_s, TRANSFER_SLACK * len(self.mixing.links) * (self.size_bytes or 0) / slowest_bytes_s)

    def _woke(self, now: float) -> list[Command]:
        """Ask all peers for silent neighbours, again after every `stall_s`."""
        if self.stuck_at is None or now < self.stuck_at:
            return []
        missing = self.mixing.missing()
        self.stuck_at = now + self._stall_s if missing else None
        return [Cast("peer", Silent(self.crew, self.done + 1, self.mixing.turn, missing), latest=True)] if missing else []

    def _missed(self, sender: str, silent: Silent, now: float) -> list[Command]:
        """`sender` lacks our share of a turn. If we sent it, and have waited for `stall_s` since, the link between us is dead."""
        given = (self.done + 1, self.mixing.turn, self.mixing.phase == "waiting") > (silent.round, silent.turn, False)
        if not given or self.phase not in ("mixing", "done") or now - self.waits_since < self._stall_s:
            return []
        ends = sorted([instance_of(self.peers[self.me]), instance_of(self.peers[sender])])
        return [Measure("broken_links", 1), *self._learn([(ends[0], ends[1])], now)]

    # -- a round ---------------------------------------------------------------------------

    def _train(self, now: float) -> list[Command]:
        if self.gift is not None:
            self.weights, self.new, self.gift, self.input = self.gift.weights, False, None, None
            self.skipped, self.training = self.done, False
        if self.done >= self.rounds:
            self.phase, self.waits_since = "done", now
            return []
        assert self.weights is not None
        self.phase = "training"
        if self.training:
            return []
        self.begun, self.training = self.begun + 1, True
        numbers: dict[str, float | int | str] = {
            "round": self.done + 1,
            "slot": self.slot,
            "steps": self.plan.local_steps,
            "prox_mu": self.plan.prox_mu,
            "layers": "",
            "tracking": int(self.plan.tracking),
        }
        refs = {"weights": self.weights} if self.correction is None else {"weights": self.weights, "correction": self.correction}
        refs |= self.state.begin(self.done + 1) if self.state else {}
        return [Run("train", refs, ("trained", self.begun), numbers)]

    def _mix(self, now: float) -> list[Command]:
        if self.nearby:
            self.phase, link = "linking", self.nearby.link
            mine = InRange(self._epoch(), self.nearby.seconds, (link.rtt_s or 0.0) + (self.size_bytes or 0) / (link.bandwidth_bytes_s or math.inf))
            return [Cast("peer", mine), *self._link(self.me, mine, now)]
        names, say = list(self.peers), self.plan.consensus
        sites = [peer.site for peer in self.peers.values()]
        graph = over_sites(sites, lambda n: make_graph(say.graph, n, self.seed, say.radius, say.degree, say.rewire))
        graph = without(graph, {(min(pair), max(pair)) for one, other in self._dead() if (pair := (names.index(one[0]), names.index(other[0])))})
        return self._exchange(graph, now)

    def _in_range(self) -> dict[str, InRange]:
        return {name: said for name, words in (self.in_range or {}).items() for said in words if said.epoch == self._epoch() and name in self.peers}

    def _link(self, sender: str, said: InRange, now: float) -> list[Command]:
        """Begin the exchange once all peers have named their contacts."""
        self.in_range = self.in_range or {}
        self.in_range[sender] = [*(each for each in self.in_range.get(sender, ()) if each.epoch != said.epoch), said][-2:]
        if self.phase != "linking" or len(words := self._in_range()) < len(self.peers):
            return []
        contacts, link_s = {name: dict(each.contacts) for name, each in words.items()}, self._turns * max(each.share_s for each in words.values())
        for one, other in self._dead():
            contacts[one[0]].pop(other[0], None)
        return self._exchange(in_contact(list(self.peers), contacts, 0.0, lambda graph: link_s * max(map(len, graph))), now)

    @property
    def _turns(self) -> int:
        return (int(self.plan.consensus.turns) or 1) if len(self.peers) > 1 else 0

    def _exchange(self, graph: Graph, now: float) -> list[Command]:
        assert self.input is not None
        self.phase, names = "mixing", list(self.peers)
        me = names.index(self.me)
        row = metropolis(graph, self._masses())[me]
        links = {names[j]: row[j] for j in graph[me]}
        return self._mixed(self.mixing.begin(self._epoch(), links, self._turns, self.input, 1, 1, self.weights, self._gain()), now)

    def _epoch(self) -> Epoch:
        """Public copies begin again in each meeting, and peers that move have other links then, so that a share serves only its own."""
        return (self.done + 1, self.crew) if self.mixing.channel.stateless and not self.nearby else (self.done + 1, self.meeting, self.crew)

    def _masses(self) -> list[float]:
        """y_i of all peers, in their order: half of all examples is divided by n_i, the other half evenly. n_i: at most what the table says."""
        examples = [min(self.here[name].examples, peer.examples or MOST_EXAMPLES) for name, peer in self.peers.items()]
        return [(n + sum(examples) / len(examples)) / 2 for n in examples]

    def _gain(self) -> float:
        """n_i / y_i of this peer: below 2."""
        return self.here[self.me].examples / self._masses()[list(self.peers).index(self.me)]

    def _mixed(self, commands: list[Command], now: float) -> list[Command]:
        at = (self.meeting, self.done + 1, self.mixing.turn)
        if self.phase != "mixing" or self.mixing.phase != "waiting":
            self.stuck_at = None
        elif self.stuck_at is None or self.waited != at:
            self.waited, self.waits_since, self.stuck_at = at, now, now + self._stall_s
        if self.mixing.phase != "settled" or self.phase != "mixing" or self.mixing.value is None:
            return commands
        self.phase = "settling"
        settle = Run("settle", {"value": self.mixing.value}, ("settled", *self.mixing.epoch), {"m": self.mixing.mass, "part": 0, "of": 1})
        return [*commands, settle]

    def _settled(self, weights: Ref, now: float) -> list[Command]:
        if not self.plan.tracking:
            self.weights, self.first = weights, 0
            return self._rest(now)
        assert self.input is not None
        refs = {"settled": weights, "trained": self.input}
        if self.correction is not None:
            refs["correction"] = self.correction
        return [Run("track", refs, ("tracked", *self.mixing.epoch), {"gain": self._gain()})]

    def _rest(self, now: float) -> list[Command]:
        wanted = (self.done + 1) % self.plan.sketch_every == 0 or self.done + 1 >= self.rounds
        return self._sketch() if wanted else self._over(None, False, now)

    def _sketch(self) -> list[Command]:
        assert self.mixing.value is not None
        numbers: dict[str, float | int | str] = {"size": self.plan.consensus.sketch, "seed": f"{self.seed}/{self.done + 1}"}
        return [Run("sketch", {"value": self.mixing.value}, ("sketched", *self.mixing.epoch), numbers)]

    def _over(self, sketch: Ref | None, exact: bool, now: float) -> list[Command]:
        self.done, self.skipped = self.done + 1, 0
        self.input, self.gift, self.new, self.since = None, None, False, now
        self.mixing.value, self.mixing.sent = None, None
        numbers = {**({} if self.loss is None else {"loss": self.loss}), **(self.metrics or {})}
        report = self._report(Report(self.done, self.examples, Slots.of(self.slot), numbers, sketch, exact))
        return [Save(self.done), *report, *measure_loss(numbers), *self._train(now)]

    def _report(self, report: Report) -> list[Command]:
        return [Send(self.observer, report, keep=report.round)]

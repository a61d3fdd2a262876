"""A peer of gossip (decentralised SGD), which trains on its own data and averages its model with its neighbours'.

The averaging of one round is an *exchange* of a few iterations. Afterwards the peer reports to the *observer*, the task
that records the job's progress, and may attach a *sketch* (a small random projection of its model). `method.py`
describes the protocol and its mathematics.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, Literal

from msgspec import UNSET, UnsetType, field

from fog_common.runtime.machine import (
    Broadcast,
    Command,
    Delivered,
    Event,
    Joined,
    Left,
    Metrics,
    Nearby,
    OpCompleted,
    OpFailed,
    OpParams,
    Peer,
    Ref,
    ReportMetric,
    Restored,
    RunOp,
    SaveCheckpoint,
    Send,
    Started,
    TimerFired,
    Waiting,
)
from fog_common.wire.control.slots import Slots
from fog_learning.core.op import FINAL_EVALUATION_PARAM
from fog_learning.methods.gossip.messages import (
    ContactReport,
    DeadLink,
    ModelReply,
    ModelRequest,
    NewcomerModel,
    PeerFailed,
    PeerInstance,
    Plan,
    RoundReport,
    SilentNeighbours,
    SyncAnnouncement,
    SyncResult,
)
from fog_learning.protocols.consensus.graphs import (
    MixingWeights,
    contact_graph,
    metropolis_weights,
    multi_site_graph,
    remove_edges,
)
from fog_learning.protocols.consensus.member import ConsensusShare, ConsensusState, Epoch
from fog_learning.protocols.consensus.settings import Consensus
from fog_learning.protocols.evaluator.remote import EvaluationRequest, EvaluationResult
from fog_learning.protocols.rounds.learner_state import LearnerState
from fog_learning.protocols.rounds.op_inputs import present_refs
from fog_learning.protocols.rounds.strikes import MAX_EXAMPLES
from fog_learning.protocols.rounds.timers import MultiTimerMachine
from fog_learning.protocols.rounds.train_metrics import report_loss, train_metrics

TRANSFER_TIMEOUT_FACTOR: Final = 20.0
"""How many times longer than its link's rate suggests a model may take to arrive.

A slow link is often down as well, and is slower upstream than downstream.
"""
_OP_DESCRIPTIONS = {
    "init": "creating the initial weights",
    "trained": "training",
    "paired": "averaging",
    "mixed": "averaging",
    "settled": "averaging",
    "tracked": "averaging",
    "evaluated": "the evaluation",
}


def instance_of(peer: Peer) -> PeerInstance:
    """Identify one run of a peer. `since` rises when its task is placed anew, and `incarnation` when it restarts."""
    return (peer.task, peer.since, peer.incarnation)


def membership_id_of(peers: Iterable[Peer], dead_links: Iterable[DeadLink] = ()) -> int:
    """Return the id of a membership, which is a set of peer instances and dead links.

    The id is a CRC-32, so two memberships share one with a chance of 1 in 4 billion.
    """
    parts = [f"{peer.task}/{peer.since}/{peer.incarnation}" for peer in sorted(peers, key=lambda peer: peer.task)]
    return zlib.crc32(";".join([*parts, *(str(dead_link) for dead_link in sorted(dead_links))]).encode())


@lru_cache(maxsize=1)  # all rounds of a membership ask for the same, and so do all peers of a simulation
def _mixing_weights(
    settings: Consensus,
    seed: int,
    sites: tuple[str, ...],
    dead_pairs: tuple[tuple[int, int], ...],
    masses: tuple[float, ...],
) -> MixingWeights:
    """Return the mixing weights of peers that do not move. `dead_pairs` are the indices of the dead links' ends."""
    graph = multi_site_graph(sites, lambda n: settings.build_graph(n, seed))
    return metropolis_weights(remove_edges(graph, {(min(pair), max(pair)) for pair in dead_pairs}), masses)


class GossipPeer(MultiTimerMachine, kw_only=True):
    """The state machine of one peer. In each round it trains, averages with its neighbours, and reports.

    The *membership* is the set of live peer instances and dead links. Whenever it changes, all peers *sync*: each
    announces its progress to the *leader*, which tells all from which round to continue. The leader also broadcasts
    its own announcement, so that a sync which only one peer has started reaches all.

    Phases:

    - `starting`: An op creates the initial weights.
    - `meeting`: A sync is in progress, until the leader's result arrives. A peer that is behind skips to the newest
      round. A change of membership returns the peer to this phase.
    - `fetching`: A newcomer waits for the model of an older peer.
    - `training`: The local training runs.
    - `linking`: Mobile peers broadcast who is in range, until all have done so and the graph is known.
    - `mixing`: The peer exchanges *shares* (its model in each iteration) with its neighbours.
    - `settling`: Ops turn the mixed value into weights, update the tracking correction, and sketch the model. The peer
      then saves a checkpoint, reports to the observer, and starts the next round.
    - `done`: All rounds are finished. The peer still takes part in syncs and answers the observer.

    Invariants:

    - All peers derive the same graph and mixing weights from the membership and the result of the sync.
    - Shares and announcements of another membership are not used.
    - The trained weights are kept until the round ends, so an interrupted exchange restarts without training again.

    After a crash, the peer resumes from the checkpoint of its last finished round and starts a sync.
    """

    plan: Plan
    task_id: str = field(name="me")
    slot: int
    seed: int
    rounds: int
    observer: str = "observer"
    """The observer's task id. The default is used if the observer is not live when this peer starts."""
    phase: Literal["starting", "meeting", "fetching", "training", "linking", "mixing", "settling", "done"] = "starting"
    peers: dict[str, Peer] = field(default_factory=dict)
    membership_id: int = field(default=0, name="crew")
    announcements: dict[str, SyncAnnouncement] = field(default_factory=dict, name="here")
    """The announcements of the current sync that have arrived. Only the leader gets them all."""
    masses: tuple[float, ...] = ()
    """Every peer's weight in the mean that mixing preserves, in the order of `peers`."""
    gain: float = 1.0
    """The factor of the change made by training: examples over mass, so that the mean weighs it by its examples."""
    sync_number: int = field(default=0, name="meeting")
    """The number of the current sync, which is the highest that this peer has started or seen."""
    early_model_requests: dict[int, str] = field(default_factory=dict, name="asked")
    """The observer that asked for a model before there was one, by the round of its request."""
    received_model: NewcomerModel | None = field(default=None, name="gift")
    """Another peer's model for this newcomer. It may arrive before this peer needs it."""
    rounds_done: int = field(default=0, name="done")
    """The number of rounds that this peer has finished or skipped."""
    is_newcomer: bool = field(default=True, name="new")
    """Whether this peer has neither finished a round nor adopted another peer's model yet."""
    weights: Ref | None = None
    unmixed_weights: Ref | None = field(default=None, name="input")
    """The trained weights of the round after `rounds_done`, before they are averaged with the neighbours."""
    correction: Ref | None = None
    """With gradient tracking (Liu et al. 2023), the correction that is added to each gradient. None means zero."""
    examples: int = 0
    loss: float | None = 0.0
    training_count: int = field(default=0, name="begun")
    consensus: ConsensusState = field(default_factory=ConsensusState, name="mixing")
    """The state of the running exchange, whose id is called its epoch. Its `channel` may compress the shares."""
    dead_links: list[DeadLink] = field(default_factory=list, name="cuts")
    """The dead links, including those of instances that this peer does not know yet."""
    timed_iteration: tuple[int, int, int] = field(default=(0, 0, 0), name="waited")
    """The (sync number, round, iteration) whose shares this peer is waiting for."""
    shares_awaited_since: float = field(default=0.0, name="waits_since")
    stall_deadline_at: float | None = field(default=None, name="stuck_at")
    """The job time at which this peer reports its silent neighbours, or repeats its announcement."""
    waiting_since: float = field(default=0.0, name="since")
    initial_digest: int = field(default=0, name="first")
    """With compression, the digest of the initial weights. It is 0 once an exchange has changed them."""
    metrics: Metrics | UnsetType = UNSET
    """The `train_NAME` metrics that a Learner reported in the last training."""
    learner_state: LearnerState | UnsetType = field(default=UNSET, name="state")
    """What a Learner keeps on this node from round to round. Ops take it as their input `own`."""
    skipped_rounds: int = field(default=0, name="skipped")
    """How many rounds, up to `rounds_done`, have passed since this peer last trained its model."""
    nearby: Nearby | UnsetType = UNSET
    """If the peers are mobile, the latest event that says who is in range."""
    contact_reports: dict[str, list[ContactReport]] | UnsetType = field(default=UNSET, name="in_range")
    """Each peer's contact reports for this exchange and the next."""
    size_bytes: int | UnsetType = UNSET
    """The size of the model."""
    is_training: bool = field(default=False, name="training")
    """Whether training number `training_count` is still running, for the round after `rounds_done`.

    A training continues through syncs, because they may come too often for it to finish between two of them.
    """

    def handle_event(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self._set_roster(roster)
                self.membership_id = membership_id_of(self.peers.values())
                self.waiting_since = now
                # `first_reference` is like `init`, but also returns the digest of the model.
                first_op = "first_reference" if self.consensus.public_copies else "init"
                return [RunOp(first_op, {}, ("init",), {"layers": "", "slot": self.slot})]
            case Restored(_, roster):
                self.is_training = False
                self._set_roster(roster)
                return self._start_sync(now)
            case Joined(peer) if peer.role == "peer":
                self.peers = dict(sorted({**self.peers, peer.task: peer}.items()))
                return self._start_sync(now)
            case Left(peer) if peer.role == "peer":
                self.peers.pop(peer.task, None)
                return self._start_sync(now)
            case Joined(peer) if peer.role == "observer":
                self.observer = peer.task
            case Delivered(sender, SyncAnnouncement() as announcement):
                sync_commands = self._merge_dead_links(announcement.dead_links, now)
                if announcement.membership_id != self.membership_id:
                    return sync_commands
                return [*sync_commands, *self._on_announcement(sender, announcement, now)]
            case Delivered(self._leader, SyncResult(self.membership_id, self.sync_number) as result) if (
                self.phase == "meeting" and len(result.examples) == len(self.peers)
            ):
                return self._finish_sync(result, now)
            case Delivered(sender, SilentNeighbours(self.membership_id) as silent) if (
                self.task_id in silent.missing and sender in self.peers
            ):
                return self._on_reported_silent(sender, silent, now)
            case Nearby():
                self.nearby = event
            case Delivered(sender, ContactReport() as report) if self._is_current_except_round(report.epoch):
                return self._on_contact_report(sender, report, now)
            case TimerFired():
                return self._on_timer(now)
            case Delivered(_, NewcomerModel(self.membership_id) as model) if self.is_newcomer:
                self.received_model = model
                return self._start_training(now) if self.phase == "fetching" else []
            case Delivered(sender, ConsensusShare() as share) if self._is_current_except_round(share.epoch):
                return self._after_consensus_step(self.consensus.receive_share(sender, share), now)
            case Delivered(sender, ModelRequest(round_number)):
                if self.weights is not None:
                    return [self._reply_with_model(sender, round_number)]
                self.early_model_requests[round_number] = sender
            case Delivered(self.observer, EvaluationRequest(request_id, _, weights)):
                inputs = present_refs(weights=weights, own=self.learner_state.latest if self.learner_state else None)
                is_job_result = request_id[1] == 0  # the id is (observer instance, round), with round 0 for the result
                final_params = {FINAL_EVALUATION_PARAM: 1} if is_job_result else {}
                return [
                    RunOp(
                        "evaluate_local",
                        inputs,
                        ("evaluated", *request_id),
                        {"slot": self.slot, "layers": "", **final_params},
                    )
                ]
            case OpCompleted(("evaluated", instance, request), _, metrics):
                return [Send(self.observer, EvaluationResult((int(instance), int(request)), metrics))]
            case OpCompleted(("init",), refs, metrics):
                # With compression, the op calls the initial weights "reference".
                self.weights = refs.get("reference") or refs["weights"]
                self.examples = int(metrics["examples"])
                self.initial_digest = int(metrics.get("digest", 0))
                self.size_bytes = int(metrics.get("bytes", 0))
                model_replies = [
                    self._reply_with_model(sender, round_number)
                    for round_number, sender in self.early_model_requests.items()
                ]
                self.early_model_requests = {}
                self.sync_number = max(1, self.sync_number)
                return [*model_replies, *self._announce_progress(now)]
            case OpCompleted(("trained", self.training_count), refs, metrics) if self.is_training:
                self.is_training = False
                self.unmixed_weights = refs["weights"]
                self.examples = int(metrics["examples"])
                self.loss = metrics.get("loss")
                self.metrics = train_metrics(metrics) or UNSET
                if self.learner_state:
                    self.learner_state.on_trained(refs)
                    self.learner_state.commit()
                return self._prepare_exchange(now) if self.phase == "training" else []
            case OpCompleted(("settled", *epoch), refs) if (
                tuple(epoch) == self.consensus.epoch and self.phase == "settling"
            ):
                return self._on_averaged(refs["weights"], now)
            case OpCompleted(("tracked", *epoch), refs) if (
                tuple(epoch) == self.consensus.epoch and self.phase == "settling"
            ):
                self.weights = refs["weights"]
                self.correction = refs["correction"]
                return self._sketch_or_finish(now)
            case OpCompleted(("sketched", *epoch), refs, metrics) if (
                tuple(epoch) == self.consensus.epoch and self.phase == "settling"
            ):
                return self._finish_round(refs["sketch"], metrics.get("exact", 0.0) == 1.0, now)
            case OpCompleted():
                return self._after_consensus_step(self.consensus.on_op_completed(event), now)
            case OpFailed((op_kind, *_), reason):
                self.is_training = False
                activity = _OP_DESCRIPTIONS.get(str(op_kind), str(op_kind))
                failure = PeerFailed(f"{activity} failed in round {self.rounds_done + 1}: {reason}")
                return [Send(self.observer, failure, latest=True)]
        return []

    def waiting(self, now: float) -> Waiting | None:
        match self.phase:
            case "meeting" if self.task_id != self._leader:
                return Waiting("peers to report their progress", since=self.waiting_since)
            case "meeting":
                missing = tuple(name for name in self.peers if name not in self.announcements)
                what = "peers to report their progress"
                return Waiting(what, len(self.announcements), len(self.peers), missing, self.waiting_since)
            case "linking":
                missing = tuple(sorted(self.peers.keys() - self._current_contact_reports().keys()))
                what = "peers to name their neighbours"
                return Waiting(what, len(self.peers) - len(missing), len(self.peers), missing, self.waiting_since)
            case "fetching":
                return Waiting("a neighbour's model", since=self.waiting_since)
            case "mixing" if self.consensus.missing_neighbours():
                return self.consensus.waiting(self.waiting_since, self.stall_deadline_at)
        return None

    def wake_times(self) -> tuple[float | None, ...]:
        return (self.stall_deadline_at,)

    def progress(self) -> int:
        return min(self.rounds_done + 1, self.rounds)

    def _set_roster(self, roster: tuple[Peer, ...]) -> None:
        self.peers = {peer.task: peer for peer in sorted(roster, key=lambda peer: peer.task) if peer.role == "peer"}
        self.observer = next((peer.task for peer in roster if peer.role == "observer"), self.observer)

    def _reply_with_model(self, observer: str, round_number: int) -> Send:
        assert self.weights is not None
        return Send(
            observer, ModelReply(round_number, self.weights, self.rounds_done - self.skipped_rounds, self.examples)
        )

    # -- the membership has changed --------------------------------------------------------

    @property
    def _leader(self) -> str:
        return next(iter(self.peers), self.task_id)

    def _start_sync(self, now: float, sync_number: int = 0) -> list[Command]:
        """Abandon the running exchange and start a sync. The results of that exchange's ops are ignored.

        `sync_number` is that of another peer's sync to join, or 0 to start a new one.
        """
        instance_by_task = {peer.task: (peer.since, peer.incarnation) for peer in self.peers.values()}

        def is_superseded(end: PeerInstance) -> bool:
            task, since, incarnation = end
            return task in instance_by_task and instance_by_task[task] > (since, incarnation)

        self.dead_links = [dead_link for dead_link in self.dead_links if not any(map(is_superseded, dead_link))]
        membership_id = membership_id_of(self.peers.values(), self._active_dead_links())
        if membership_id != self.membership_id:
            self.membership_id = membership_id
            self.received_model = None
            self.correction = None
        self.announcements = {}
        self.sync_number = sync_number or self.sync_number + 1
        # Only the clipping setting and the state of compression (`public_copies`) carry over.
        self.consensus = ConsensusState(clip=self.consensus.clip, public_copies=self.consensus.public_copies)
        self.waiting_since = now
        self.stall_deadline_at = None
        if self.consensus.public_copies:
            self.consensus.public_copies.restart()
        return [] if self.weights is None else self._announce_progress(now)

    def _announce_progress(self, now: float) -> list[Command]:
        self.phase = "meeting"
        initial_digest = self.initial_digest if self.is_newcomer and not self.rounds_done else 0
        announcement = SyncAnnouncement(
            self.membership_id,
            self.rounds_done + 1,
            self.is_newcomer,
            self.sync_number,
            tuple(self.dead_links),
            self.examples,
            initial_digest,
        )
        self.announcements[self.task_id] = announcement
        # With `latest`, this replaces an older announcement that is still queued.
        if self.task_id != self._leader:
            self.stall_deadline_at = now + self.plan.consensus.stall_s
            return [Send(self._leader, announcement, latest=True)]
        if self.sync_number == 1:  # every peer starts the first sync by itself
            return self._lead_sync(now)
        return [Broadcast("peer", announcement, latest=True), *self._lead_sync(now)]

    def _on_announcement(self, sender: str, announcement: SyncAnnouncement, now: float) -> list[Command]:
        """Record an announcement, and join its sync if it is later. Perhaps only the sender saw the change."""
        is_repeat = announcement.sync_number == self.sync_number and sender in self.announcements
        if announcement.sync_number < self.sync_number or is_repeat:
            return []
        commands: list[Command] = []
        if announcement.sync_number > self.sync_number:
            commands += self._start_sync(now, announcement.sync_number)
        self.announcements[sender] = announcement
        return [*commands, *self._lead_sync(now)]

    def _lead_sync(self, now: float) -> list[Command]:
        """As the leader, tell all peers to continue from the newest round, once they have announced theirs."""
        if (
            self.phase != "meeting"
            or self.task_id != self._leader
            or not self.peers.keys() <= self.announcements.keys()
        ):
            return []
        announced = {name: self.announcements[name] for name in self.peers}
        rounds = {each.next_round for each in announced.values()}
        digests = {each.initial_digest for each in announced.values()}
        target_round = max(rounds)
        donors = (name for name, each in announced.items() if each.next_round == target_round and not each.is_newcomer)
        result = SyncResult(
            self.membership_id,
            self.sync_number,
            target_round,
            tuple(each.examples for each in announced.values()),
            has_skips=len(rounds) > 1,
            initial_digest=digests.pop() if len(digests) == 1 else 0,
            donor=next(donors, ""),
            newcomers=tuple(name for name, each in announced.items() if each.is_newcomer and target_round > 1),
        )
        return [Broadcast("peer", result, latest=True), *self._finish_sync(result, now)]

    def _finish_sync(self, result: SyncResult, now: float) -> list[Command]:
        # Half of the total mass is divided by examples, capped at what each node declared, and half evenly.
        peers = self.peers.values()
        examples = [min(n, peer.examples or MAX_EXAMPLES) for n, peer in zip(result.examples, peers, strict=True)]
        mean = sum(examples) / len(examples)
        self.masses = tuple((n + mean) / 2 for n in examples)
        self.gain = self.announcements[self.task_id].examples / self.masses[list(self.peers).index(self.task_id)]
        self.stall_deadline_at = None
        target_round = result.next_round
        commands: list[Command] = []
        if self.consensus.public_copies and self.initial_digest and result.initial_digest == self.initial_digest:
            # All peers still have the same initial model, so compression can encode changes against it.
            self.consensus.public_copies.restart(self.weights)
        if result.has_skips:
            self.correction = None
        # If the other peers are ahead, skip to their round. The unmixed weights become this peer's model.
        if self.rounds_done + 1 < target_round:
            first_skipped_round = self.rounds_done + 1
            self.rounds_done = target_round - 1
            # With tracking, the unmixed weights also hold the tracked gradient, so they cannot serve as a model.
            trained_weights = None if self.plan.tracking else self.unmixed_weights
            self.weights = trained_weights or self.weights
            self.unmixed_weights = None
            self.is_training = False
            if trained_weights:
                self.skipped_rounds = self.rounds_done - first_skipped_round
            else:
                self.skipped_rounds += self.rounds_done - first_skipped_round + 1
            commands += self._send_report(
                RoundReport(self.rounds_done, 0, Slots(), {}, first_skipped_round=first_skipped_round)
            )
        if result.donor == self.task_id:
            assert self.weights is not None
            commands += [Send(name, NewcomerModel(self.membership_id, self.weights)) for name in result.newcomers]
        if self.task_id in result.newcomers and result.donor and self.received_model is None:
            self.phase = "fetching"
            self.waiting_since = now
            return commands
        if self.unmixed_weights is not None:
            return [*commands, *self._prepare_exchange(now)]
        return [*commands, *self._start_training(now)]

    # -- dead links ------------------------------------------------------------------------

    def _active_dead_links(self) -> list[DeadLink]:
        live = {instance_of(peer) for peer in self.peers.values()} if self.dead_links else set()
        return [dead_link for dead_link in self.dead_links if set(dead_link) <= live]

    def _merge_dead_links(self, dead_links: Iterable[DeadLink], now: float) -> list[Command]:
        """Add these dead links to the known ones, and start a sync if that changes the membership."""
        if new_links := set(dead_links) - set(self.dead_links):
            previously_active = self._active_dead_links()
            self.dead_links = sorted({*self.dead_links, *new_links})
            return self._start_sync(now) if self._active_dead_links() != previously_active else []
        return []

    @property
    def _stall_s(self) -> float:
        """The seconds of silence after which a link may be dead.

        This depends on the slowest link of any peer, because that peer holds up its neighbours, and they hold up
        theirs.
        """
        slowest_bytes_s = min(
            (peer.link.bandwidth_bytes_s or math.inf for peer in self.peers.values()), default=math.inf
        )
        neighbour_count = len(self.consensus.link_weights)
        transfer_timeout_s = TRANSFER_TIMEOUT_FACTOR * neighbour_count * (self.size_bytes or 0) / slowest_bytes_s
        return max(self.plan.consensus.stall_s, transfer_timeout_s)

    def _on_timer(self, now: float) -> list[Command]:
        """Report silent neighbours to all peers, and repeat the report while they stay silent."""
        if self.stall_deadline_at is None or now < self.stall_deadline_at:
            return []
        if self.phase == "meeting":  # the link to the leader may be dead, which does not stop a broadcast
            self.stall_deadline_at = None
            return [Broadcast("peer", self.announcements[self.task_id], latest=True)]
        missing = self.consensus.missing_neighbours()
        self.stall_deadline_at = now + self._stall_s if missing else None
        if not missing:
            return []
        report = SilentNeighbours(self.membership_id, self.rounds_done + 1, self.consensus.iteration, missing)
        return [Broadcast("peer", report, latest=True)]

    def _on_reported_silent(self, sender: str, silent: SilentNeighbours, now: float) -> list[Command]:
        """Declare the link to `sender` dead if it lacks a share that this peer sent at least `_stall_s` seconds ago."""
        # This peer has sent the share if it is past that iteration, or is waiting for its neighbours within it.
        own_position = (self.rounds_done + 1, self.consensus.iteration, self.consensus.phase == "waiting")
        has_sent_share = own_position > (silent.round, silent.iteration, False)
        if (
            not has_sent_share
            or self.phase not in ("mixing", "done")
            or now - self.shares_awaited_since < self._stall_s
        ):
            return []
        ends = sorted([instance_of(self.peers[self.task_id]), instance_of(self.peers[sender])])
        return [ReportMetric("broken_links", 1), *self._merge_dead_links([(ends[0], ends[1])], now)]

    # -- a round ---------------------------------------------------------------------------

    def _start_training(self, now: float) -> list[Command]:
        if self.received_model is not None:
            self.weights = self.received_model.weights
            self.is_newcomer = False
            self.received_model = None
            self.unmixed_weights = None
            self.skipped_rounds = self.rounds_done
            self.is_training = False
        if self.rounds_done >= self.rounds:
            self.phase = "done"
            self.shares_awaited_since = now
            return []
        assert self.weights is not None
        self.phase = "training"
        if self.is_training:
            return []
        self.training_count += 1
        self.is_training = True
        params: OpParams = {
            "round": self.rounds_done + 1,
            "slot": self.slot,
            "steps": self.plan.local_steps,
            "prox_mu": self.plan.prox_mu,
            "layers": "",  # all layers
            "tracking": int(self.plan.tracking),
        }
        refs = present_refs(weights=self.weights, correction=self.correction)
        if self.learner_state:
            refs |= self.learner_state.begin(self.rounds_done + 1)
        return [RunOp("train", refs, ("trained", self.training_count), params)]

    def _prepare_exchange(self, now: float) -> list[Command]:
        if self.nearby:
            self.phase = "linking"
            link = self.nearby.link
            share_transfer_s = (link.rtt_s or 0.0) + (self.size_bytes or 0) / (link.bandwidth_bytes_s or math.inf)
            own_report = ContactReport(self._epoch(), self.nearby.seconds, share_transfer_s)
            return [Broadcast("peer", own_report), *self._on_contact_report(self.task_id, own_report, now)]
        names = list(self.peers)
        sites = tuple(peer.site for peer in self.peers.values())
        dead_pairs = tuple((names.index(one[0]), names.index(other[0])) for one, other in self._active_dead_links())
        weights = _mixing_weights(self.plan.consensus, self.seed, sites, dead_pairs, self.masses)
        return self._start_exchange(weights, now)

    def _current_contact_reports(self) -> dict[str, ContactReport]:
        return {
            name: report
            for name, reports in (self.contact_reports or {}).items()
            for report in reports
            if report.epoch == self._epoch() and name in self.peers
        }

    def _on_contact_report(self, sender: str, report: ContactReport, now: float) -> list[Command]:
        """Record a contact report, and start the exchange once all peers have sent theirs."""
        self.contact_reports = self.contact_reports or {}
        other_reports = [other for other in self.contact_reports.get(sender, ()) if other.epoch != report.epoch]
        self.contact_reports[sender] = [*other_reports, report][-2:]  # for this exchange and the next
        if self.phase != "linking":
            return []
        reports = self._current_contact_reports()
        if len(reports) < len(self.peers):
            return []
        contacts = {name: dict(peer_report.contacts) for name, peer_report in reports.items()}
        link_s = self._iterations * max(peer_report.share_s for peer_report in reports.values())
        for (task, _, _), (other_task, _, _) in self._active_dead_links():
            contacts[task].pop(other_task, None)
        # Contacts are given as the seconds until they end, so the current time is 0.
        graph = contact_graph(list(self.peers), contacts, 0.0, lambda links: link_s * max(map(len, links)))
        return self._start_exchange(metropolis_weights(graph, self.masses), now)

    @property
    def _iterations(self) -> int:
        if len(self.peers) <= 1:
            return 0
        return int(self.plan.consensus.turns) or 1  # `turns` is the job file's word for iterations

    def _start_exchange(self, mixing_weights: MixingWeights, now: float) -> list[Command]:
        assert self.unmixed_weights is not None
        self.phase = "mixing"
        names = list(self.peers)
        own_index = names.index(self.task_id)
        link_weights = {names[j]: weight for j, weight in mixing_weights[own_index].items() if j != own_index}
        commands = self.consensus.begin_epoch(
            self._epoch(),
            link_weights,
            self._iterations,
            self.unmixed_weights,
            # The peers' masses are already part of the mixing weights, so the consensus treats all peers alike.
            n=1,
            max_examples=1,
            weights_before=self.weights,
            gain=self.gain,
        )
        return self._after_consensus_step(commands, now)

    def _epoch(self) -> Epoch:
        """Return the id of the current exchange, which its shares carry.

        With compression or mobile peers, the id includes the sync number. Each sync resets the copies of the models
        against which changes are encoded, and may change the links, so a share is valid only in its own sync.
        """
        if not self.consensus.public_copies and not self.nearby:
            return (self.rounds_done + 1, self.membership_id)
        return (self.rounds_done + 1, self.sync_number, self.membership_id)

    def _is_current_except_round(self, epoch: Epoch) -> bool:
        """Whether the id of an exchange equals the current one, apart from its round."""
        return epoch[1:] == self._epoch()[1:]

    def _after_consensus_step(self, commands: list[Command], now: float) -> list[Command]:
        position = (self.sync_number, self.rounds_done + 1, self.consensus.iteration)
        if self.phase != "mixing":  # a share has come early, or an op of an abandoned exchange has ended
            return commands
        if self.consensus.phase != "waiting":
            self.stall_deadline_at = None
        elif self.stall_deadline_at is None or self.timed_iteration != position:
            self.timed_iteration = position
            self.shares_awaited_since = now
            self.stall_deadline_at = now + self._stall_s
        if self.consensus.phase != "settled" or self.consensus.value is None:
            return commands
        self.phase = "settling"
        # The op divides the mixed value by its total weight `m`. Part 0 of 1 is the full model, as opposed to a slice.
        settle = RunOp(
            "settle",
            {"value": self.consensus.value},
            ("settled", *self.consensus.epoch),
            {"m": self.consensus.mass, "part": 0, "of": 1},
        )
        return [*commands, settle]

    def _on_averaged(self, weights: Ref, now: float) -> list[Command]:
        if not self.plan.tracking:
            self.weights = weights
            self.initial_digest = 0
            return self._sketch_or_finish(now)
        assert self.unmixed_weights is not None
        refs = present_refs(settled=weights, trained=self.unmixed_weights, correction=self.correction)
        return [RunOp("track", refs, ("tracked", *self.consensus.epoch), {"gain": self.gain})]

    def _sketch_or_finish(self, now: float) -> list[Command]:
        needs_sketch = (self.rounds_done + 1) % self.plan.sketch_every == 0 or self.rounds_done + 1 >= self.rounds
        if not needs_sketch:
            return self._finish_round(None, False, now)
        assert self.consensus.value is not None
        params: OpParams = {
            "size": self.plan.consensus.sketch,
            "seed": f"{self.seed}/{self.rounds_done + 1}",
        }
        return [RunOp("sketch", {"value": self.consensus.value}, ("sketched", *self.consensus.epoch), params)]

    def _finish_round(self, sketch: Ref | None, is_exact: bool, now: float) -> list[Command]:
        """Save a checkpoint, report and go on. `is_exact` says that the model is so small that it is its own sketch."""
        self.rounds_done += 1
        self.skipped_rounds = 0
        self.unmixed_weights = None
        self.received_model = None
        self.is_newcomer = False
        self.waiting_since = now
        self.consensus.value = None
        self.consensus.sent_value = None
        metrics: Metrics = {} if self.loss is None else {"loss": self.loss}
        metrics |= self.metrics or {}
        report_commands = self._send_report(
            RoundReport(self.rounds_done, self.examples, Slots.of(self.slot), metrics, sketch, is_exact)
        )
        return [SaveCheckpoint(self.rounds_done), *report_commands, *report_loss(metrics), *self._start_training(now)]

    def _send_report(self, report: RoundReport) -> list[Command]:
        # With `keep`, the report can be sent again until the observer's checkpoint of that round is safely stored.
        return [Send(self.observer, report, keep=report.round)]

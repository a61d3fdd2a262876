"""A member of a cluster in hierarchical federated learning: how it takes part in the rounds of its head.

The head opens a round with a Call that carries the starting weights, which the member may have to relay to its
neighbours. The member answers with its *input*: its trained weights, or the mean of the cluster that it leads itself.
In `vertical` mode it sends the input to the head. In `d2d` (device-to-device) mode the members run an average consensus
instead, in which they exchange *shares* (their current values) with their neighbours. Each attempt at that consensus is
an *epoch*. At its end, each member sends the head a *sketch*, a short random projection of its value from which the
head estimates the remaining error.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Blob,
    Command,
    Metrics,
    OpCompleted,
    OpFailed,
    OpParams,
    Peer,
    Ref,
    RunOp,
    Send,
    Tag,
    Waiting,
)
from fog_common.wire.control.slots import Slots
from fog_learning.compression.messages import UpdateId
from fog_learning.protocols.consensus.member import ConsensusShare, ConsensusState, Epoch, sketch_seed
from fog_learning.protocols.consensus.settings import Consensus
from fog_learning.protocols.offload.movement.messages import RowPortions
from fog_learning.protocols.rounds.sampling import SlotObservations
from fog_learning.protocols.rounds.slow_members import queue_length
from fog_learning.protocols.secure.channel import SecureClientChannel
from fog_learning.protocols.tree.evaluation import EvaluationSums
from fog_learning.protocols.tree.messages import (
    Call,
    ConsensusDone,
    ConsensusStalled,
    ExtendConsensus,
    Lineage,
    MemberUpdate,
    NoUpdate,
    Ready,
    RelayedWeights,
    RelayMissed,
    RelayRequest,
    ResultRequest,
    StartConsensus,
)

MemberBoundMessage = RelayedWeights | RelayRequest | StartConsensus | ExtendConsensus | ResultRequest | ConsensusShare
MAX_RELAYED_MODELS: Final = 4
"""How many neighbours' weights are kept until the head's Call arrives.

It is more than one, so that a hostile neighbour cannot displace the right weights.
"""
_MAX_PENDING_RELAYS: Final = 8


class ClusterMember(Struct):
    """The member's side of a cluster: it tracks the head's calls and holds the input to the latest round.

    This is a part of a state machine, its *owner*, which is a trainer or a lower head, and computes the input.
    A round has these steps:

    1. A Call arrives. `relay_call` forwards its weights to neighbours, and `classify_call` tells the owner what to do.
    2. The owner trains, or runs rounds in its own cluster, and passes the result to `store_input`.
    3. The owner saves a checkpoint, and `send_input` answers the head.
    4. In d2d mode the head starts a consensus, whose phases are in ConsensusState. The member reports silent
       neighbours, sends a sketch when it is done, and sends its estimate of the mean if the head asks for it.

    Invariants:

    - Calls with an older lineage than the newest one from the same head are dropped.
    - The input to one round of the root goes to only one head, so that a node that changes its cluster does not count
      twice. The exception is a job whose tree can be replaced, because the root then collects the round again.
    - A consensus never changes the input, so it can restart from it.

    After a crash, the member answers a repeated call with the input in its checkpoint. If the checkpoint was saved
    `without_models`, the owner computes the input again.
    """

    seed: int
    consensus_settings: Consensus = field(name="consensus")
    head: str = ""
    parent_task: str = field(default="", name="above")
    """The task above this one in the tree, which alone may instruct it. If empty, any may."""
    call: Call | None = None
    """The newest call, whose weights this member relays."""
    pending_relays: list[RelayRequest] = field(default_factory=list, name="passes")
    """The requests to relay weights that have not arrived yet."""
    relayed_weights: dict[str, Ref] = field(default_factory=dict, name="brought")
    """The weights that each neighbour has delivered, and that no call has named yet."""
    round_number: int = field(default=-1, name="number")
    """The round of the stored input."""
    lineage: Lineage = field(default=(), name="line")
    """The newest lineage seen in a call."""
    root_round: int = field(default=-1, name="root")
    """The root's round in which the input counts."""
    input_sent_to: str = field(default="", name="given_to")
    """The head to which the input was sent."""
    base_digest: str = field(default="", name="base")
    """The digest of the weights from which the input was computed."""
    weights: Ref | None = None
    """The input. The fields down to `update_ids` describe it, and are sent to the head with it."""
    examples: int = 0
    slots: Slots = Slots()
    """The numbered parts of the training data, one for each trainer, that have gone into the input."""
    metrics: Metrics = field(default_factory=dict, name="numbers")
    examples_per_slot: tuple[int, ...] = field(default=(), name="counts")
    generation: int = field(default=0, name="era")
    """In a job that moves examples between nodes, how often the head had declared this trainer lost."""
    borrowed_rows: RowPortions = field(default=(), name="used")
    """In such a job, the examples of other nodes that this one has trained on."""
    observations: SlotObservations | UnsetType = field(default=UNSET, name="showings")
    """The response time and update norm of each slot below this member, for client sampling. The owner sets it."""
    update_ids: dict[str, UpdateId] | UnsetType = field(default=UNSET, name="stamps")
    """With compression, the ids of the updates in the input, by sender. The owner sets it."""
    consensus: ConsensusState = field(default_factory=ConsensusState, name="mixing")
    sketched_iteration: tuple[Epoch, int] = field(default=((), 0), name="reported")
    """The (epoch, iteration) for which a sketch was last started."""
    stall_deadline_at: float | None = field(default=None, name="stuck_at")
    """The time on the job's clock at which silent neighbours are reported to the head."""
    timed_iteration: tuple[Epoch, int] = field(default=((), 0), name="patience")
    """The (epoch, iteration) for which `stall_deadline_at` was set."""
    evaluation: EvaluationSums | UnsetType = UNSET
    """The evaluation of the weights from which the input was computed. The owner sets it."""
    contacts: dict[str, float] | UnsetType = UNSET
    """If this node is mobile, how many seconds each neighbour is expected to stay in range. The owner sets it."""
    tree_number: int | UnsetType = field(default=UNSET, name="tree")
    """The version number of the tree, from the last TreeChanged event.

    The root collects its round again over each new tree, so the input may then go to a second head.
    """
    previous_round: int = field(default=0, name="before")
    """The round of the previous input."""
    secure_sum: SecureClientChannel | UnsetType = field(default=UNSET, name="secure")
    """A trainer's state in secure aggregation, if the job uses that."""

    def on_tree_changed(self, tree_number: int, own_peers: Iterable[Peer]) -> bool:
        """Handle a TreeChanged event, and return whether the tree is a new one."""
        self.update_parent(own_peers)
        is_new_tree = tree_number != self.tree_number
        self.tree_number = tree_number
        if is_new_tree:
            self.consensus.stop()
            self.stall_deadline_at = None
        return is_new_tree

    def update_parent(self, own_peers: Iterable[Peer]) -> None:
        """Take this task's parent from `own_peers`, which holds the description of this task or is empty."""
        for peer in own_peers:
            self.parent_task = peer.parent

    def accepts_from(self, sender: str, message: object) -> bool:
        """Whether `sender` may send this message. Only shares and relayed weights may come from neighbours."""
        if isinstance(message, ConsensusShare | RelayedWeights) or not self.parent_task:
            return True
        return sender == self.parent_task and (not isinstance(message, Call) or message.head == sender)

    def relay_call(self, call: Call) -> list[Command]:
        """Forward the call's weights to the members that the call or a pending RelayRequest names.

        Also tell the head if a neighbour should have delivered the weights to this member and did not.
        """
        # If the member has changed its cluster, start afresh. The lineages of two heads cannot be compared.
        if call.head != self.head:
            self.head = call.head
            self.lineage = ()
            self.call = None
            self.pending_relays = []
        if call.lineage < self.lineage:
            return []
        already_has_weights = call.weights in self.relayed_weights.values() or (
            self.call is not None and self.call.weights == call.weights
        )
        self.relayed_weights = {
            name: weights for name, weights in self.relayed_weights.items() if weights != call.weights
        }
        if self.call is None or (call.lineage, call.round_number) >= (self.call.lineage, self.call.round_number):
            # `base` is a full model for a member that lacks some layers. Only `weights` is needed for relaying.
            self.call = replace(call, relay_to=(), base=None)
        due_relays = [
            request
            for request in self.pending_relays
            if (request.round_number, request.lineage) == (call.round_number, call.lineage)
        ]
        self.pending_relays = [request for request in self.pending_relays if request not in due_relays]
        relay_targets = [*call.relay_to, *(name for request in due_relays for name in request.relay_to)]
        missed_notice: list[Command] = []
        if call.is_relayed and not already_has_weights:
            missed_notice.append(Send(call.head, RelayMissed(call.round_number, call.lineage)))
        return [*missed_notice, *_relay_weights(call.weights, relay_targets)]

    def classify_call(
        self, call: Call, current_call: Call | None, newest_round: int
    ) -> Literal["drop", "again", "adopt", "begin", "elsewhere"]:
        """Decide what the owner should do with a call, and record the call's lineage if it is the newest.

        Args:
            current_call: The call on which the owner is working, if any.
            newest_round: The newest round that the owner has started.

        Returns:
            "drop" if the call is outdated or a duplicate.
            "again" if the stored input answers it and should be sent again.
            "adopt" if the running work will answer this call too.
            "begin" if the owner should start working on it.
            "elsewhere" if another cluster already has this node's input to the root's round, which must not count
                twice.
        """
        if call.root_round == self.root_round and call.head != self.input_sent_to and self.tree_number is UNSET:
            return "elsewhere"
        if call.lineage < self.lineage:
            return "drop"
        has_newer_lineage = call.lineage > self.lineage
        self.lineage = call.lineage
        if call.round_number < newest_round and not has_newer_lineage:
            return "drop"
        has_input_for_round = call.round_number == self.round_number and self.weights is not None
        if has_input_for_round and _weights_digest(call) == self.base_digest:
            return "again"
        is_same_work = (
            current_call is not None
            and call.round_number == current_call.round_number
            and _weights_digest(call) == _weights_digest(current_call)
        )
        if is_same_work:
            return "adopt"
        return "begin" if has_newer_lineage or call.round_number > newest_round else "drop"

    def store_input(
        self,
        call: Call,
        weights: Ref,
        examples: int,
        slots: Slots,
        metrics: Metrics,
        examples_per_slot: tuple[int, ...] = (),
        generation: int = 0,
        borrowed_rows: RowPortions = (),
    ) -> None:
        """Store a round's input for `send_input`. The owner saves a checkpoint between the two calls.

        The arguments after `call` are the fields of MemberUpdate with the same names.
        """
        self.root_round = call.root_round
        self.input_sent_to = call.head
        self.previous_round = max(0, self.round_number)
        self.round_number = call.round_number
        self.base_digest = _weights_digest(call)
        self.examples = examples
        self.slots = slots
        self.metrics = metrics
        self.weights = weights
        self.examples_per_slot = examples_per_slot
        self.generation = generation
        self.borrowed_rows = borrowed_rows
        self.consensus.stop()
        self.stall_deadline_at = None

    def without_models(self) -> ClusterMember:
        """Return a copy without weights, for a checkpoint after which the owner can compute the input again."""
        # UNSET is false and stays UNSET. Otherwise, only the settings of secure aggregation are kept.
        secure = self.secure_sum and SecureClientChannel(self.secure_sum.slot, self.secure_sum.bound)
        return replace(self, weights=None, call=None, relayed_weights={}, secure_sum=secure)

    def decline_duplicate(self, call: Call) -> list[Command]:
        """Tell the head that another cluster already has this node's input to the round."""
        reason = f"its part of round {call.root_round} is with {self.input_sent_to}"
        return [call.decline(reason, is_empty=True)]

    def send_input(self, call: Call) -> list[Command]:
        """Answer the call with the stored input. This is repeated if the head restarts or did not receive it.

        `keep` retains the message for resending until the root has safely checkpointed that round, and `newest` limits
        how many updates may queue up.
        """
        assert self.weights is not None
        # With a consensus to follow, or a call to evaluate without training, the answer carries no weights.
        if call.d2d or call.evaluate == "only":
            ready = Ready(
                call.round_number,
                call.lineage,
                self.examples,
                self.slots,
                self.metrics,
                self.examples_per_slot,
                self.generation,
                self.borrowed_rows,
                self.observations,
                self.evaluation,
                self.contacts,
            )
            return [Send(call.head, ready, keep=call.root_round)]
        update = MemberUpdate(
            call.round_number,
            call.lineage,
            self.weights,
            self.examples,
            self.slots,
            self.metrics,
            examples_per_slot=self.examples_per_slot,
            generation=self.generation,
            borrowed_rows=self.borrowed_rows,
            observations=self.observations,
            update_ids=self.update_ids,
            evaluation=self.evaluation,
        )
        max_queued = queue_length(self.previous_round, call.round_number)
        return [Send(call.head, update, keep=call.root_round, newest=max_queued)]

    def receive_message(self, sender: str, message: MemberBoundMessage, now: float) -> list[Command]:
        match message:
            case ConsensusShare():
                return self._after_consensus_step(self.consensus.receive_share(sender, message), now)
            case RelayedWeights(weights) if self.call is None or self.call.weights != weights:
                others = [(name, ref) for name, ref in self.relayed_weights.items() if name != sender]
                self.relayed_weights = dict([*others, (sender, weights)][-MAX_RELAYED_MODELS:])
            # The last number of an epoch is its round.
            case StartConsensus(epoch, iterations, link_weights, max_examples) if (
                epoch[-1] == self.round_number and self.weights is not None
            ):
                commands = self.consensus.begin_epoch(
                    epoch, link_weights, iterations, self.weights, self.examples, max_examples
                )
                return self._after_consensus_step(commands, now)
            case ExtendConsensus(self.consensus.epoch, iterations):
                return self._after_consensus_step(self.consensus.extend(iterations), now)
            case ResultRequest(epoch, slice_index, slice_count) if (
                epoch == self.consensus.epoch and self.consensus.phase == "settled" and self.consensus.value is not None
            ):
                # The op "settle" divides the value by its mass `m`, the total weight of the inputs mixed into it.
                return [
                    RunOp(
                        "settle",
                        {"value": self.consensus.value},
                        ("pulled", slice_index, slice_count, *epoch),
                        {"m": self.consensus.mass, "part": slice_index, "of": slice_count},
                    )
                ]
            case RelayRequest(round_number, lineage, relay_to):
                if self.call is not None and (self.call.round_number, self.call.lineage) == (round_number, lineage):
                    return _relay_weights(self.call.weights, relay_to)
                self.pending_relays = [*self.pending_relays, message][-_MAX_PENDING_RELAYS:]
        return []

    def on_op_completed(self, event: OpCompleted, now: float) -> list[Command]:
        """Continue after an op of the consensus.

        The first element of the tag says what the op did. "paired" made the first share from the input, "mixed" did one
        iteration, "sketched" made the sketch, and "pulled" made the slice of the result that the head has asked for.
        """
        match event.tag:
            case ("paired" | "mixed", *_):
                return self._after_consensus_step(self.consensus.on_op_completed(event), now)
            case ("sketched", self.consensus.iteration, *epoch) if tuple(epoch) == self.consensus.epoch:
                exact = event.numbers.get("exact", 0.0) == 1.0  # the sketch is the value itself, not a projection
                consensus = self.consensus
                done = ConsensusDone(consensus.epoch, consensus.iteration, consensus.mass, event.refs["sketch"], exact)
                return [Send(self.head, done)]
            case ("pulled", int() as slice_index, int() as slice_count, *epoch) if tuple(epoch) == self.consensus.epoch:
                result_slice = MemberUpdate(
                    self.round_number,
                    self.lineage,
                    event.refs["weights"],
                    self.examples,
                    self.slots,
                    epoch=self.consensus.epoch,
                    slice_index=slice_index,
                    slice_count=slice_count,
                )
                return [Send(self.head, result_slice)]
        return []

    def on_op_failed(self, event: OpFailed) -> list[Command]:
        """Tell the head if an op of the consensus has failed, so that the other members continue without this node."""
        match event.tag:
            # Each of these tags ends with the epoch.
            case ("paired" | "mixed" | "sketched" | "pulled" as op_kind, *rest) if (
                tuple(rest[-len(self.consensus.epoch) :]) == self.consensus.epoch
            ):
                self.consensus.stop()
                reason = f"averaging with its neighbours failed ({op_kind}): {event.why}"
                return [Send(self.head, NoUpdate(self.round_number, self.lineage, reason), latest=True)]
        return []

    def on_timer(self, now: float) -> list[Command]:
        """Report silent neighbours to the head, and repeat the report every `stall_s` seconds."""
        if self.stall_deadline_at is None or now < self.stall_deadline_at:
            return []
        self.stall_deadline_at = now + self.consensus_settings.stall_s
        missing = self.consensus.missing_neighbours()
        return [Send(self.head, ConsensusStalled(self.consensus.epoch, missing))] if missing else []

    def waiting(self, now: float) -> Waiting | None:
        return self.consensus.waiting(0.0, self.stall_deadline_at) if self.consensus.phase == "waiting" else None

    def _after_consensus_step(self, commands: list[Command], now: float) -> list[Command]:
        """Set the stall timer while the consensus waits for shares, and start the sketch after its last iteration."""
        consensus = self.consensus
        position = (consensus.epoch, consensus.iteration)
        if consensus.phase != "waiting":
            self.stall_deadline_at = None
        elif self.stall_deadline_at is None or self.timed_iteration != position:
            self.stall_deadline_at = now + self.consensus_settings.stall_s
            self.timed_iteration = position
        # Report an invalid share at once, so that the head drops the link.
        if consensus.got_invalid_share:
            self.stall_deadline_at = now
            consensus.got_invalid_share = False
        if consensus.phase == "settled" and self.sketched_iteration != position and consensus.value is not None:
            self.sketched_iteration = position
            params: OpParams = {
                "size": self.consensus_settings.sketch,
                "seed": sketch_seed(self.seed, *position),
            }
            tag: Tag = ("sketched", consensus.iteration, *consensus.epoch)
            return [*commands, RunOp("sketch", {"value": consensus.value}, tag, params)]
        return commands


def _relay_weights(weights: Ref, names: Iterable[str]) -> list[Command]:
    return [Send(name, RelayedWeights(weights), latest=True) for name in dict.fromkeys(names)]


def _weights_digest(call: Call) -> str:
    """Return the content hash of the call's weights, or their in-process name if the head is on this node."""
    if call.model:  # with compression, this identifies the model that the weights were rebuilt to
        return str(call.model.digest)
    return call.weights.digest if isinstance(call.weights, Blob) else call.weights.name

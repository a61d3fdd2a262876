"""The trainer's side of network-aware learning (Tu et al. 2020), in which training rows move between nodes.

Each round is divided into intervals, in which new rows arrive at a trainer, their "owner". A planner tells it which
fractions of them (`flows`) to send to cheaper nodes or to discard. A "transfer" holds the rows that an owner sends to
one receiver in one round. A "portion" is the part of a transfer that is processed in one round.

Nothing here does I/O.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from itertools import groupby
from typing import Final

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import (
    MAX_SPOOLED_PER_TYPE,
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
    Restored,
    RunOp,
    SaveCheckpoint,
    Send,
    Started,
    Tag,
)
from fog_common.wire.control.slots import Slots
from fog_common.wire.facts import NodeLink
from fog_learning.job.objectives import Prices
from fog_learning.protocols.offload.movement.costs import (
    COST_COMPONENTS,
    FLOW_PREFIX,
    MEASURED_COST_PREFIX,
    PLANNED_COST_PREFIX,
    processing_price,
    sending_price,
)
from fog_learning.protocols.offload.movement.messages import (
    FlowPlan,
    LostTrainer,
    RowPortion,
    RowPortions,
    RowReport,
    RowsUsed,
    RowTransfer,
)
from fog_learning.protocols.rounds.reports import BAD_UPDATE

MAX_IDLE_ROUNDS: Final = 3
"""After this many rounds without rows, a node keeps those of one interval, so that its speed is measured again."""

PortionKey = tuple[RowPortion, int]
"""A portion that is processed here, and the slot that it was sent to.

The slot is this trainer's own, unless the portion was taken back from another receiver.
"""


class HeldRows(Struct, frozen=True):
    """The rows of a transfer that arrived at their owner from `first_interval` to `last_interval`."""

    rows: Ref
    first_interval: int = field(name="first")
    last_interval: int = field(name="last")
    rows_per_interval: float = field(name="rate")
    """The mean number of rows in an interval."""
    generation: int = field(default=0, name="era")
    """This trainer's generation when it received them."""


class SentTransfer(Struct, frozen=True):
    """A transfer that this trainer has sent, and may have to take back."""

    receiver: int = field(name="to")
    transfer: RowTransfer = field(name="parcel")
    used_in_round: dict[RowPortion, int] = field(default={}, name="used")
    """For each portion that the receiver has used, the round of the update that includes it."""


class RoundRows(Struct, frozen=True):
    """The rows with which a round began, which are kept in case the round is repeated."""

    kept_rows: Ref = field(name="kept")
    rows_per_interval: float = field(name="rate")
    """The mean number of `kept_rows` in an interval."""
    first_interval: int = field(name="first")
    """The first interval of `kept_rows`."""
    next_intervals: dict[PortionKey, int] | None = field(name="since")
    """`RowQueue.next_intervals` at the start of the round, or None if an earlier round has been repeated since."""


class RowQueue(Struct):
    """The part of a trainer's state that routes, holds and trains on rows.

    A round has these phases:

    1. `train` runs the op `receive_rows`, which distributes the round's arriving rows by the newest plan. Rows that
       leave are saved in a checkpoint before they are sent.
    2. The op `train_interval` runs once for each interval. A trainer that was away or not sampled takes the rows of the
       rounds in between, both its own and those sent to it, in its first interval.
    3. After the last interval, `finish_training` tells the owners which portions were used, and reports to the planner.

    In the updates that count (that the server aggregates), each row is processed once or discarded once, even after
    crashes:

    - A transfer is identified by its owner and round, and is accepted once. A repeated round begins with the same rows
      as it did the first time.
    - All rows of a portion are processed in one round, so that one update includes them all.
    - The owner keeps a transfer until the receiver has used it, and for MAX_SPOOLED_PER_TYPE rounds longer. That is
      how many messages of one type the runtime keeps for resending, and how many recent rounds a trainer can repeat.
    - A trainer that the server has given up as lost starts a new "generation", which the server announces with the next
      round (`LostTrainer`). The owners then take back whatever it has not used in an update that counted, and process
      it themselves. The trainer drops those transfers, and the server drops its older updates.
    """

    slot: int
    intervals: int
    rounds: int
    """The number of rounds in the job. No rows are sent in the last one."""
    prices: Prices
    report_every: int = field(default=1, name="window")
    """Rounds between two reports to the planner."""
    planner: str = ""
    parent: str = ""
    """The aggregator to which this trainer reports. Rows move only between trainers with the same one."""
    training_count: int = field(default=0, name="turn")
    """The number of calls of `train`, each of which begins a "training" of one round.

    It tags their ops, because a new training may begin while an earlier one still runs.
    """
    final_op_tag: Tag = field(default=(), name="tag")
    """The tag of the training's last op."""
    plan_round: int = field(default=-1, name="planned")
    """The round in which the current plan was made."""
    flows: Ref | None = None
    """This slot's part of the current plan."""
    lost_trainers: dict[int, LostTrainer] = field(default_factory=dict, name="lost")
    """What the server has announced about each slot whose trainer it has ever given up."""
    last_routed_interval: int = field(default=0, name="arrived")
    """The last interval whose rows have been distributed."""
    known_rows: float = field(default=0.0, name="known")
    """The number of rows in the node's files at that time."""
    rows_by_round: dict[int, RoundRows] = field(default_factory=dict, name="begun")
    """The rows with which each recent round began."""
    held_rows: dict[PortionKey, HeldRows] = field(default_factory=dict, name="held")
    """The portions that this trainer has received or taken back."""
    next_intervals: dict[PortionKey, int] = field(default_factory=dict, name="since")
    """For each held portion, the first interval whose rows have not been processed."""
    oldest_open_rounds: dict[int, int] = field(default_factory=dict, name="open")
    """For each owner, the oldest round whose transfers it may still ask about."""
    sent_transfers: list[SentTransfer] = field(default_factory=list, name="sent")
    trainers: dict[int, str] = field(default_factory=dict)
    """The live trainer of each other slot."""
    links: dict[int, NodeLink] = field(default_factory=dict)
    """The network link of each slot's node."""
    discard_price: float = field(default=0.0, name="discard")
    planned_costs: tuple[float, ...] = field(default=(), name="expected")
    """The planned cost of an arriving row, from `FlowPlan.planned_costs`."""
    cost_metrics: Metrics = field(default_factory=dict, name="spent")
    """How many rows the newest round sent and discarded, and what its rows cost."""
    round_number: int = field(default=0, name="number")
    interval: int = 0
    weights: Ref | None = None
    opt: Ref | None = None
    """The optimiser's state, which is carried from one interval of a round to the next."""
    busy_s: float = 0.0
    """Seconds that the ops of the newest training took."""
    row_s: float = 0.0
    """The latest time to process a row. Consecutive rounds are averaged, so that plans do not follow noise."""
    last_timed_round: int = field(default=0, name="timed")
    """The round in which `row_s` was last measured."""
    arrival_rate_and_size: tuple[float, float] = field(default=(0.0, 0.0), name="arriving")
    """The rows per interval in the newest round, and the bytes of a row."""
    unchecked_transfers: dict[str, RowTransfer] = field(default_factory=dict, name="unchecked")
    """The transfers whose rows are being validated, keyed by "owner.round"."""
    nearby: Nearby | UnsetType = UNSET
    """If this trainer is mobile, the tasks that were in range at the time `at`, and the `seconds` each will stay."""
    reported_at: float | UnsetType = UNSET
    """The time of the last report on the job's own clock, if this trainer is mobile."""

    @property
    def generation(self) -> int:
        return self._generation_of(self.slot)

    def _generation_of(self, slot: int) -> int:
        return self.lost_trainers[slot].generation if slot in self.lost_trainers else 0

    def step(self, event: Event, checkpoint_label: int) -> list[Command]:
        """Handle an event that concerns the rows. `checkpoint_label` labels the checkpoint, if one is needed.

        The last op of a training has the tag that `train` was given, so the trainer handles it too.
        """
        match event:
            case Started(roster) | Restored(_, roster):
                return self.set_roster(roster)
            case Joined(peer):
                return self.on_joined(peer)
            case Nearby():
                self.nearby = event
            case Left(peer):
                self.trainers.pop(peer.slot, None)
            case Delivered(sender, RowTransfer() | RowsUsed() | FlowPlan() as message):
                return self.receive_message(sender, message)
            case OpCompleted(("received", self.training_count), refs, metrics):
                new_intervals = max(self.intervals, self.round_number * self.intervals - self.last_routed_interval)
                self.arrival_rate_and_size = (metrics["arrived"] / new_intervals, metrics["row_bytes"])
                self.known_rows = metrics["known"]
                self._record_routing_costs(metrics)
                return self._on_rows_routed(refs, metrics, checkpoint_label)
            case OpCompleted(("interval", self.training_count, self.interval), refs, metrics, seconds):
                self.busy_s += seconds
                self.weights, self.opt = refs["weights"], refs.get("opt")
                return [self._next_interval_op(metrics)]
            case OpCompleted(self.final_op_tag, _, _, seconds):
                self.busy_s += seconds
            case OpCompleted(("checked", name)) if name in self.unchecked_transfers:
                return self._accept_transfer(self.unchecked_transfers.pop(str(name)))
            case OpFailed(("checked", name)) if name in self.unchecked_transfers:
                del self.unchecked_transfers[str(name)]
                return [BAD_UPDATE]
        return []

    # -- other tasks and their messages ------------------------------------------------

    def set_roster(self, roster: Iterable[Peer]) -> list[Command]:
        """Replace the known tasks with all that are live after a start or a rollback."""
        peers = tuple(roster)
        self.trainers = {}
        self.parent = next((peer.parent for peer in peers if peer.slot == self.slot), self.parent)
        return [command for peer in peers for command in self.on_joined(peer)]

    def on_joined(self, peer: Peer) -> list[Command]:
        """Register a live task. A trainer is sent its unused transfers again, because a rollback may have lost them."""
        if peer.role == "planner":
            self.planner = peer.task
        if peer.slot >= 0:
            self.links[peer.slot] = peer.link
        if peer.slot < 0 or peer.slot == self.slot or peer.parent != self.parent:
            return []
        self.trainers[peer.slot] = peer.task
        return [
            Send(peer.task, sent.transfer)
            for sent in self.sent_transfers
            if sent.receiver == peer.slot and len(sent.used_in_round) < len(portions_of(sent.transfer))
        ]

    def _apply_lost_trainers(self, round_number: int, lost_trainers: Mapping[int, LostTrainer]) -> None:
        """Drop or take back transfers according to the lost trainers that the server announces for this round."""
        previous_generation = self.generation
        self.lost_trainers = dict(lost_trainers)
        if self.generation > previous_generation:
            self._drop_portions(
                [
                    (portion, receiver)
                    for (portion, receiver), held in self.held_rows.items()
                    if portion.owner != self.slot and held.generation < self.generation
                ]
            )
        still_open = []
        for sent in self.sent_transfers:
            lost_receiver = self.lost_trainers.get(sent.receiver)
            if lost_receiver is not None and sent.transfer.generation < lost_receiver.generation:
                self._reclaim_unused(sent, lost_receiver)
            elif (
                len(sent.used_in_round) < len(portions_of(sent.transfer))
                or max(sent.used_in_round.values()) > round_number - MAX_SPOOLED_PER_TYPE
            ):
                still_open.append(sent)
        self.sent_transfers = still_open

    def was_lost(self, lost_trainers: Mapping[int, LostTrainer]) -> bool:
        """Whether this announcement gives the trainer up once more than the last one did."""
        return self.slot in lost_trainers and lost_trainers[self.slot].generation > self.generation

    def receive_message(self, sender: str, message: RowTransfer | RowsUsed | FlowPlan) -> list[Command]:
        match message:
            case RowTransfer(slot) if self.trainers.get(slot) == sender:
                name = f"{slot}.{message.round}"
                self.unchecked_transfers[name] = message
                return [
                    RunOp(
                        "check_rows",
                        {"rows": message.rows},
                        ("checked", name),
                        {"first": message.first_interval, "last": message.last_interval},
                    )
                ]
            case RowsUsed(slot, portions, used_in_round) if self.trainers.get(slot) == sender:
                used_portions = set(portions)
                for index, sent in enumerate(self.sent_transfers):
                    if sent.receiver != slot:
                        continue
                    used = {
                        portion: used_in_round for portion in portions_of(sent.transfer) if portion in used_portions
                    }
                    if used:
                        self.sent_transfers[index] = replace(sent, used_in_round=used | sent.used_in_round)
                return []
            case FlowPlan(round_number, flows, discard_price, planned_costs):
                if round_number > self.plan_round:
                    self.plan_round = round_number
                    self.flows = flows
                    self.discard_price = discard_price
                    self.planned_costs = planned_costs
                return []
        return [BAD_UPDATE]

    def _accept_transfer(self, transfer: RowTransfer) -> list[Command]:
        """Hold the portions of a validated transfer. If it is a repeat, tell its owner which ones are already used."""
        owner, round_number = transfer.slot, transfer.round
        self.oldest_open_rounds[owner] = max(transfer.oldest_open_round, self.oldest_open_rounds.get(owner, 0))
        if round_number < self.oldest_open_rounds[owner] or transfer.generation < self.generation:
            return []
        finished = []
        for portion, (first, last) in portions_of(transfer).items():
            key = (portion, self.slot)
            if key not in self.held_rows:
                self.held_rows[key] = HeldRows(
                    transfer.rows,
                    first,
                    last,
                    transfer.rows_per_interval,
                    max(transfer.generation, self.generation),
                )
                self.next_intervals[key] = first
            elif self.next_intervals[key] > last:
                finished.append(portion)
        sender = self.trainers.get(owner)
        return [Send(sender, RowsUsed(self.slot, tuple(finished), self.round_number))] if finished and sender else []

    def _reclaim_unused(self, sent: SentTransfer, lost_receiver: LostTrainer | None) -> None:
        """Take back the portions of a transfer that the receiver has not used in an update that counted."""
        for portion, (first, last) in portions_of(sent.transfer).items():
            if lost_receiver is None or not lost_receiver.has_used(portion):
                self.held_rows[portion, sent.receiver] = HeldRows(
                    sent.transfer.rows, first, last, sent.transfer.rows_per_interval
                )
                self.next_intervals[portion, sent.receiver] = first

    def _drop_portions(self, keys: Iterable[PortionKey]) -> None:
        for key in keys:
            del self.held_rows[key], self.next_intervals[key]

    # -- a round -----------------------------------------------------------------------

    def train(
        self, round_number: int, weights: Ref, lost_trainers: Mapping[int, LostTrainer], tag: Tag
    ) -> list[Command]:
        """Begin the training of a round. Its last op will have this `tag`."""
        self.training_count += 1
        self.final_op_tag = tag
        self._apply_lost_trainers(round_number, lost_trainers)
        self.busy_s = 0.0
        self.round_number = round_number
        self.weights = weights
        self.opt = None
        self.interval = (round_number - 1) * self.intervals
        self.rows_by_round |= {
            later_round: replace(later_rows, next_intervals=None)
            for later_round, later_rows in self.rows_by_round.items()
            if later_round > round_number
        }
        if (round_rows := self.rows_by_round.get(round_number)) is not None:
            # The round is being repeated, so rewind to the rows with which it first began.
            if round_rows.next_intervals is not None:
                self.next_intervals = {
                    key: round_rows.next_intervals.get(key, held.first_interval) for key, held in self.held_rows.items()
                }
            self.rows_by_round[round_number] = replace(round_rows, next_intervals=dict(self.next_intervals))
            return [self._next_interval_op()]
        flows = {} if self.flows is None or round_number >= self.rounds else {"flows": self.flows}
        intervals_to_keep = 1 if round_number - self.last_timed_round > MAX_IDLE_ROUNDS else 0
        reach_params = {}
        if self.nearby:  # a receiver must stay in range long enough for a whole round's rows
            rows_per_interval, row_bytes = self.arrival_rate_and_size
            link = self.nearby.link
            sending_s = self.intervals * rows_per_interval * row_bytes / (link.bandwidth_bytes_s or math.inf)
            reachable_slots = self._reachable_slots(self.nearby, (link.rtt_s or 0.0) + sending_s)
            reach_params = {"reach": ",".join(map(str, reachable_slots))}
        return [
            RunOp(
                "receive_rows",
                flows,
                ("received", self.training_count),
                {
                    "slot": self.slot,
                    "first": self.last_routed_interval + 1,
                    "last": round_number * self.intervals,
                    "known": self.known_rows,  # the rows beyond this number in the node's files are new
                    "stay": intervals_to_keep,  # the rows of this many intervals stay here, whatever the plan
                    **reach_params,
                },
            )
        ]

    def _reachable_slots(self, nearby: Nearby, seconds: float) -> Slots:
        """Return the other trainers that are expected to stay in range for `seconds`."""
        return Slots.of(*(slot for slot, task in self.trainers.items() if nearby.seconds.get(task, 0.0) > seconds))

    def _on_rows_routed(self, refs: dict[str, Ref], metrics: Metrics, checkpoint_label: int) -> list[Command]:
        """Take the outputs of `receive_rows`: keep the rows in "kept", and send those in "toJ" to slot J."""
        first = self.last_routed_interval + 1
        last = max(self.last_routed_interval, self.round_number * self.intervals)
        self.rows_by_round = {
            round_number: round_rows
            for round_number, round_rows in self.rows_by_round.items()
            if round_number > self.round_number - MAX_SPOOLED_PER_TYPE
        }
        self.rows_by_round[self.round_number] = RoundRows(
            refs["kept"], metrics["kept"] / max(1, last + 1 - first), first, dict(self.next_intervals)
        )
        self.last_routed_interval = last
        sends: list[Command] = []
        for name in sorted(name for name in refs if name.startswith("to")):
            slot = int(name.removeprefix("to"))
            open_rounds = [sent.transfer.round for sent in self.sent_transfers if sent.receiver == slot]
            transfer = RowTransfer(
                slot=self.slot,
                round=self.round_number,
                first_interval=first,
                last_interval=last,
                rows=refs[name],
                generation=self._generation_of(slot),
                rows_per_interval=metrics.get(f"rows{slot}", 0.0) / (last + 1 - first),
                oldest_open_round=min([*open_rounds, self.round_number]),
            )
            sent = SentTransfer(slot, transfer)
            if slot in self.trainers:
                self.sent_transfers.append(sent)
                sends.append(Send(self.trainers[slot], sent.transfer))
            else:
                self._reclaim_unused(sent, None)
        if not sends:
            return [self._next_interval_op()]
        return [SaveCheckpoint(checkpoint_label), *sends, self._next_interval_op()]

    def _record_routing_costs(self, metrics: Metrics) -> None:
        """Record where the arriving rows went, and the cost of sending and discarding them."""
        own_link = self.links.get(self.slot, NodeLink())
        rows_sent = 0.0
        sending_cost = 0.0
        rows_by_receiver = {
            int(name.removeprefix("rows")): rows for name, rows in metrics.items() if name.startswith("rows")
        }
        for receiver, rows in rows_by_receiver.items():
            rows_sent += rows
            if self.nearby:
                sender_link = receiver_link = self.nearby.link
            else:
                sender_link, receiver_link = own_link, self.links.get(receiver, NodeLink())
            sending_cost += rows * sending_price(metrics["row_bytes"], sender_link, receiver_link, self.prices)
        # In the order of COST_COMPONENTS. The cost of processing is filled in by `finish_training`.
        costs = (0.0, sending_cost, self.discard_price * metrics["discarded"])
        planned_costs = self.planned_costs if self.round_number < self.rounds else ()
        self.cost_metrics = {
            "rows_sent": rows_sent,
            "rows_discarded": metrics["discarded"],
            **{MEASURED_COST_PREFIX + component: cost for component, cost in zip(COST_COMPONENTS, costs, strict=True)},
            **{
                PLANNED_COST_PREFIX + component: cost * metrics["arrived"]
                for component, cost in zip(COST_COMPONENTS, planned_costs, strict=False)
            },
            **{f"{FLOW_PREFIX}{receiver}": rows for receiver, rows in rows_by_receiver.items()},
        }

    def _next_interval_op(self, metrics: Metrics | None = None) -> RunOp:
        """Return the op that trains on the rows of the next interval.

        `metrics` are those of the previous interval's op, which the next one continues.
        """
        assert self.weights is not None
        self.interval += 1
        is_first_interval = self.interval == (self.round_number - 1) * self.intervals + 1
        is_last_interval = self.interval == self.round_number * self.intervals
        round_rows = self.rows_by_round[self.round_number]
        first = round_rows.first_interval if is_first_interval else self.interval
        # Received rows are processed one interval after they arrived at their owner.
        due_portions = {
            key: self.next_intervals[key]
            for key, held in self.held_rows.items()
            if self.next_intervals[key] <= min(held.last_interval, self.interval - 1)
        }
        refs = {"weights": self.weights, "kept": round_rows.kept_rows}
        # An estimate of the number of rows in this op, from the mean rates.
        rows = round_rows.rows_per_interval * (self.interval + 1 - first)
        rows += sum(
            self.held_rows[key].rows_per_interval
            * (min(self.held_rows[key].last_interval, self.interval - 1) + 1 - first_due)
            for key, first_due in due_portions.items()
        )
        params: OpParams = {
            "slot": self.slot,
            "first": first,
            "interval": self.interval,
            "rows": rows,
            **(metrics or {}),
        }
        for key, first_due in due_portions.items():
            portion, receiver = key
            # The op takes the rows of the intervals from "since…" on out of "from…", whose last interval is "last…".
            name = f"{portion.owner}.{portion.round}.{portion.part_index}.{receiver}"
            refs[f"from{name}"] = self.held_rows[key].rows
            params[f"since{name}"] = first_due
            params[f"last{name}"] = self.held_rows[key].last_interval
            self.next_intervals[key] = self.interval
        if self.opt is not None:
            refs["opt"] = self.opt
        return RunOp(
            "train_interval",
            refs,
            self.final_op_tag if is_last_interval else ("interval", self.training_count, self.interval),
            params,
        )

    def finish_training(self, examples: int) -> tuple[RowPortions, list[Command]]:
        """Return the other owners' portions that the training used, and the messages for them and for the planner."""
        self.cost_metrics[MEASURED_COST_PREFIX + COST_COMPONENTS[0]] = processing_price(
            self.busy_s, self.links.get(self.slot, NodeLink()), self.prices
        )
        self.cost_metrics["cost"] = sum(
            self.cost_metrics.get(MEASURED_COST_PREFIX + component, 0.0) for component in COST_COMPONENTS
        )
        previous_round_end = (self.round_number - 1) * self.intervals
        # A portion was used in this round if all its intervals are processed, and it was not finished before the round.
        used = sorted(
            portion
            for (portion, receiver), held in self.held_rows.items()
            if portion.owner != self.slot
            and self.next_intervals[portion, receiver] > max(held.last_interval, previous_round_end)
        )
        # Forget a finished portion once no repeated round can need it, and its owner will not ask about it again.
        expired_interval = (self.round_number - MAX_SPOOLED_PER_TYPE) * self.intervals
        still_open = {
            (portion, receiver)
            for portion, receiver in self.held_rows
            if portion.owner != self.slot and portion.round >= self.oldest_open_rounds[portion.owner]
        }
        self._drop_portions(
            [
                key
                for key, held in self.held_rows.items()
                if held.last_interval < self.next_intervals[key] <= expired_interval and key not in still_open
            ]
        )
        sends = [
            Send(self.trainers[owner], RowsUsed(self.slot, tuple(portions), self.round_number))
            for owner, portions in groupby(used, key=lambda portion: portion.owner)
            if owner in self.trainers
        ]
        return tuple(used), [*sends, *self._report_to_planner(examples)]

    def _report_to_planner(self, examples: int) -> list[Command]:
        """Update the time per row, and send the planner a report if one is due."""
        if examples:
            row_s = self.busy_s / examples
            is_recent = self.last_timed_round > 0 and self.round_number - self.last_timed_round <= 1
            self.row_s = (self.row_s + row_s) / 2 if is_recent else row_s
            self.last_timed_round = self.round_number
        # The round of the previous training, which is not the last round if this trainer has skipped some.
        previous_round = min(
            self.round_number - 1, (self.rows_by_round[self.round_number].first_interval - 1) // self.intervals
        )
        if not (self.planner and self.row_s):
            return []
        is_report_due = self.round_number // self.report_every != previous_round // self.report_every
        if not is_report_due or self.round_number >= self.rounds:
            return []
        rows_per_interval, row_bytes = self.arrival_rate_and_size
        report = RowReport(
            self.slot,
            self.round_number,
            rows_per_interval,
            self.row_s,
            row_bytes,
            max(0, self.round_number - self.last_timed_round),
        )
        if self.nearby:
            # The next plan is expected to hold for as long as it has been since the last report.
            plan_lifetime_s = max(0.0, self.nearby.at - (self.reported_at or 0.0))
            reachable_slots = self._reachable_slots(self.nearby, plan_lifetime_s)
            report = replace(report, reachable_slots=reachable_slots, link=self.nearby.link)
            self.reported_at = self.nearby.at
        # With `latest`, this report makes any earlier one that is still on its way obsolete.
        return [Send(self.planner, report, latest=True)]


def portions_of(transfer: RowTransfer) -> dict[RowPortion, tuple[int, int]]:
    """Return the portions of a transfer, each with its first and last interval.

    The receiver processes rows one interval after they arrived at their owner. Those of the last interval therefore
    fall into the next round, and form a portion of their own.
    """
    intervals = (
        (transfer.first_interval, transfer.last_interval - 1),
        (transfer.last_interval, transfer.last_interval),
    )
    return {
        RowPortion(transfer.slot, transfer.round, part_index): (first, last)
        for part_index, (first, last) in enumerate(intervals)
        if first <= last
    }

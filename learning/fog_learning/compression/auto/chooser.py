"""Chooses a compression scheme (a codec and its parameter) for each node's link if a job sets `compression.up: auto`.

The schemes are ordered in levels, from no compression (level 0) to the strongest. The server measures the links and the
training loss, and `CostModel` finds the cheapest "choice", which is a level for each slot. "Up" is from node to server,
and "down" the other way.

This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from math import isfinite, log
from statistics import fmean, median, median_low
from typing import Final

from msgspec import UNSET, Struct, field

from fog_common.energy.hardware import resolve_board
from fog_common.runtime.machine import Peer, ReportMetric
from fog_common.telemetry.metrics import CodecReason, codec_gauge
from fog_common.wire.control.task_progress import CodecChange
from fog_common.wire.facts import NodeLink
from fog_common.wire.text import format_list
from fog_learning.compression.auto.cost_model import CompressionLevel, CostModel, NodeCosts
from fog_learning.core.costs.codec_levels import ALL_ROUNDS_BY_SCHEME, ROUNDS_BY_SCHEME, level_schemes_of
from fog_learning.core.costs.codec_sizes import payload_bytes
from fog_learning.core.costs.demands import value_bytes
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.node_profile import DEFAULT_BYTE_J
from fog_learning.job.objectives import OBJECTIVES, Cost, Prices
from fog_learning.job.participation import Participation
from fog_learning.job.sections import JobFile, PlacementSection

DEFAULT_BANDWIDTH_BYTES_S: Final = 125_000.0
"""The bandwidth assumed for a link that announces none.

It is low because guessing too low costs a part of one round's progress, whereas guessing too high may cost minutes.
"""
HANDLING_S: Final = 0.02
"""The first guess of an answer's fixed overhead, apart from the round trip."""
MAX_HANDLING_S: Final = 0.15
"""The upper bound of that overhead until it has been measured."""
MIN_BYTE_S: Final = 1e-10
"""The lower bound of a link's time per byte."""
RELATIVE_NOISE: Final = 0.1
"""The timing noise as a fraction of an answer's total time. The noise is at least MIN_NOISE_S."""
MIN_NOISE_S: Final = 0.02
UNMEASURED_SPEED_FACTOR: Final = 8.0
"""Caps the estimate for a link whose transfers take no measurable time.

Such a link counts as up to this many times faster than the noise can resolve, or as fast as it announced.
"""
UNMEASURED_SPEED_GROWTH: Final = 1.5
"""The factor by which that estimate grows with each answer, until a larger payload measures the link."""
DISTINCT_SIZE_RATIO: Final = 1.5
"""Two payload sizes count as different if they differ by this factor."""
RECENT_ANSWERS: Final = 3
"""The number of answers whose median is used, so that a single delay changes nothing."""


class LinkEstimator(Struct, array_like=True):
    """Learns from a node's answers how its response time depends on the bytes of a round.

    The time is modelled as compute time + `base_s` + bytes x `byte_s`, where the base time covers the round trip,
    checkpoints and handling, and the "rate" `byte_s` is the inverse of the bandwidth. Answers of one size cannot
    separate the two. A delay is then attributed to the base time, up to `max_base_s`, and only the rest changes the
    rate. Answers of two sizes measure both.
    """

    byte_s: float
    """The rate of the link, in seconds per byte."""
    base_s: float
    max_base_s: float
    announced_byte_s: float
    """The initial value of `byte_s`."""
    is_guess: bool
    """Whether the rate has been neither announced nor measured."""
    recent_compute_s: list[float] = field(default_factory=list)
    """The compute times of the latest answers."""
    size_bytes: float = 0.0
    """The bytes sent down and up for the latest answer."""
    recent_transfer_s: list[float] = field(default_factory=list)
    """The times, less the compute time, of the latest answers of about that size."""

    @classmethod
    def from_link(cls, link: NodeLink) -> LinkEstimator:
        """Return a first estimate from the bandwidth and round-trip time that a node announces."""
        byte_s = 1 / max(1.0, link.bandwidth_bytes_s or DEFAULT_BANDWIDTH_BYTES_S)
        rtt_s = link.rtt_s or 0.0
        return cls(byte_s, rtt_s + HANDLING_S, rtt_s + MAX_HANDLING_S, byte_s, is_guess=not link.bandwidth_bytes_s)

    def fixed_s(self, busy_s: float) -> float:
        """Return the response time without any payload. `busy_s` is the compute time to assume if none is measured."""
        return self.base_s + (median_low(self.recent_compute_s) if self.recent_compute_s else busy_s)

    def record_answer(self, seconds: float, busy_s: float, size_bytes: int) -> None:
        """Learn from an answer that came `seconds` after its call, of which the node computed for `busy_s`."""
        transfer_s = seconds - busy_s
        size = float(max(1, size_bytes))
        noise = max(MIN_NOISE_S, RELATIVE_NOISE * seconds)
        self.recent_compute_s = [*self.recent_compute_s, busy_s][-RECENT_ANSWERS:]
        if self.recent_transfer_s and not 1 / DISTINCT_SIZE_RATIO < size / self.size_bytes < DISTINCT_SIZE_RATIO:
            # The size differs clearly from the last one, so the two times give both the rate and the base.
            extra_bytes = size - self.size_bytes
            self._update_rate((transfer_s - median_low(self.recent_transfer_s)) / extra_bytes, noise / abs(extra_bytes))
            base_s = max(0.0, transfer_s - size * self.byte_s)
            is_significant = abs(extra_bytes) * self.byte_s > noise
            self.max_base_s = base_s if is_significant else max(base_s, self.max_base_s)
            self.recent_transfer_s = []
        self.size_bytes = size
        self.recent_transfer_s = [*self.recent_transfer_s, transfer_s][-RECENT_ANSWERS:]
        transfer_s = median_low(self.recent_transfer_s)
        implied_base_s = transfer_s - size * self.byte_s
        if self.is_guess or implied_base_s > self.max_base_s:
            self._update_rate((transfer_s - self.max_base_s) / size, noise / size)
        elif implied_base_s < self.base_s - noise:
            self._update_rate((transfer_s - min(self.base_s, transfer_s)) / size, noise / size)
        self.base_s = max(0.0, transfer_s - size * self.byte_s)

    def _update_rate(self, byte_s: float, error: float) -> None:
        """Adopt a measured rate, unless the current rate is no guess and lies within `error` of it.

        `error` is the timing noise per byte. A rate below it was too fast to measure, so it remains a guess, and a
        floor keeps the link from looking infinitely fast.
        """
        if self.is_guess or abs(self.byte_s - byte_s) > error:
            floor_byte_s = min(
                error / UNMEASURED_SPEED_FACTOR, self.announced_byte_s, self.byte_s / UNMEASURED_SPEED_GROWTH
            )
            self.byte_s = max(MIN_BYTE_S, byte_s, floor_byte_s)
            self.is_guess = byte_s < error


TREND_WINDOW_ROUNDS: Final = 6
"""The number of rounds under one choice of levels over which the drop of the loss is measured."""
MIN_PENALTY_EXPONENT: Final = 0.5
MAX_PENALTY_EXPONENT: Final = 2.0
EVIDENCE_WEIGHT: Final = 0.25
"""The weight of a new observation in the moving average of the penalty exponent."""
MIN_COMPARABLE_RATIO: Final = 1.25
"""Two choices count as different if their round multiples differ by this factor.

A rising loss is blamed on compression only if the choice's round multiple is at least this large.
"""
LOG_LOSS_NOISE: Final = 0.05
"""Within a window, a smaller change of the logarithm of the loss counts as noise."""


class LossTrend(Struct, omit_defaults=True):
    """Learns from the job's training loss how many extra rounds compression costs.

    A "round multiple" is the number of rounds that a choice of levels needs, divided by the number needed without
    compression. ROUNDS_BY_SCHEME predicts it. This class corrects the prediction by comparing how fast the loss falls
    in consecutive windows of rounds with different choices.
    """

    penalty_exponent: float = field(default=1.0, name="harshness")
    """The power to which the predicted round multiples are raised."""
    round_multiple: float = field(default=1.0, name="rounds")
    """The predicted round multiple of the choice in the current window."""
    log_losses: list[float] = field(default_factory=list, name="losses")
    """The logarithms of the losses in the current window."""
    previous_window: tuple[float, float] | None = field(default=None, name="before")
    """The previous window's (round multiple, drop of the log loss x round number), if the loss fell.

    Multiplying by the round number cancels the natural slowing of a loss that follows a power law.
    """

    def record_loss(self, round_number: int, loss: float, round_multiple: float) -> None:
        """Record the loss of a round that ran under a choice with this round multiple."""
        # The first round of a new choice is skipped, because it still carries the old one's error-feedback residuals.
        if max(round_multiple / self.round_multiple, self.round_multiple / round_multiple) >= MIN_COMPARABLE_RATIO:
            self.round_multiple = round_multiple
            self.log_losses = []
        elif isfinite(loss) and loss > 0:
            self.log_losses.append(log(loss))
        if len(self.log_losses) < TREND_WINDOW_ROUNDS:
            return
        middle = TREND_WINDOW_ROUNDS // 2
        log_loss_drop = fmean(self.log_losses[:middle]) - fmean(self.log_losses[middle:])
        scaled_drop = log_loss_drop * (round_number - TREND_WINDOW_ROUNDS / 2)
        loss_rose = log_loss_drop < -LOG_LOSS_NOISE
        loss_fell = log_loss_drop > LOG_LOSS_NOISE
        if loss_rose and self.round_multiple >= MIN_COMPARABLE_RATIO:
            self._update_exponent(MAX_PENALTY_EXPONENT)
        elif loss_fell and self.previous_window is not None:
            previous_multiple, previous_drop = self.previous_window
            if previous_multiple != self.round_multiple:
                self._update_exponent(log(scaled_drop / previous_drop) / log(previous_multiple / self.round_multiple))
        self.log_losses = []
        self.previous_window = (self.round_multiple, scaled_drop) if loss_fell else None

    def _update_exponent(self, penalty_exponent: float) -> None:
        clamped = min(max(penalty_exponent, MIN_PENALTY_EXPONENT), MAX_PENALTY_EXPONENT)
        self.penalty_exponent += EVIDENCE_WEIGHT * (clamped - self.penalty_exponent)


UNIT_COSTS: Final = (Cost(1.0, 0.0, 0.0), Cost(0.0, 1.0, 0.0), Cost(0.0, 0.0, 1e6))
"""One second, one joule and one megabyte. Objectives are linear, so pricing these three gives their `Prices`."""
DEFAULT_STEP_S: Final = 0.01
"""The assumed duration of a local training step until a node has answered."""
HEADER_BYTES: Final = 700
"""The bytes of a call, its update and their acknowledgements, apart from the tensors."""
MIN_SAVING: Final = 0.05
"""The fraction of the cost that a change of levels must save."""
MIN_ROUNDS_BETWEEN_CHANGES: Final = 4
"""The minimum number of rounds between two changes, unless the second one halves the cost."""
PAYBACK_ROUNDS: Final = 20
"""The number of rounds within which a change must pay for the full models that have to be sent because of it."""
MAX_MISSED_ROUNDS: Final = 2
"""A node that misses this many rounds in a row gets the strongest level, and is not planned for until it answers."""
RESULT_LEVEL: Final = 1
"""The strongest level for the last change of a shared model, which may become the result. It is 8 bits."""
MAX_NAMED_NODES: Final = 4
"""The maximum number of nodes that the status names for each scheme."""
REASON_TEXTS: Final[dict[CodecReason, str]] = {
    "free": "costs no time",
    "time": "sending more would lengthen the round",
    "price": "sending more would cost more than the rounds that it saves",
    "steady": "a change would gain too little",
    "late": "misses rounds",
    "named": "as in compression.schedule",
}


class SlotState(Struct, array_like=True):
    """What the chooser knows about one slot and the node that holds it."""

    node: str
    link: LinkEstimator
    rows: int
    watts: tuple[float, float]
    """The power of the idle node, and of one busy core."""
    byte_j: float
    """The energy of transferring one byte, in joules."""
    level: int = -1
    """The index of the slot's scheme in `SchemeChooser.level_schemes`, or -1 if it has none yet."""
    reason: CodecReason = "free"
    down_bytes: int | None = None
    """The size of its call in the open round, or None if the time of its answer will say nothing about its link."""
    misses: int = 0
    """The number of consecutive rounds that have closed without its answer."""
    task: str = ""
    logged_level: int = 0
    """The level that the job's history will show for it."""


class SchemeChooser(Struct, omit_defaults=True):
    """Keeps a compression level for each slot, and revises the levels after every round.

    A new slot gets a level from the link that its node announces. Each answer then refines the estimate of that link.
    When a round closes, the cheapest choice replaces the current one if the saving is worth the change.
    """

    level_schemes: list[Scheme] = field(name="ladder")
    prices: Prices
    """What a second, a joule and a megabyte cost in this job."""
    rounds: int
    busy_s: float
    """The compute time of a round that is assumed for a node which has not answered yet."""
    down_scheme: Scheme | None = field(default=None, name="down")
    """The scheme of the models sent down, or None if each slot uses its upload scheme both ways."""
    value_bytes: int = 4
    """The size of one uncompressed value of the model."""
    participation: Participation | None = None
    """How many nodes are sampled for each round, or None if all take part."""
    value_count: int = field(default=0, name="values")
    slots: dict[int, SlotState] = field(default_factory=dict)
    unassigned_slots: list[int] = field(default_factory=list, name="waiting")
    """The slots that still need a level."""
    trend: LossTrend = field(default_factory=LossTrend)
    last_change_round: int = field(default=0, name="changed")
    """The round after which the choice last changed."""
    round_s: float = 0.0
    round_multiple: float = field(default=1.0, name="multiple")
    """The modelled round multiple (see `LossTrend`) of the current choice. `round_s` is its modelled round time."""
    reported_gauges: list[str] = field(default_factory=list, name="shown")
    """The names of all gauges (metrics with a current value) that `metric_commands` has reported so far."""
    shared_level: int | None = None
    """The level at which all slots get one and the same model, or None if each follows a model of its own level.

    It is that of the most compressed slot. A change of levels then never needs a full model.
    """
    schedule: tuple[CodecChange, ...] | None = None
    """The choices to repeat, or None if the links decide."""
    closed_round: int = 0
    unrecorded_changes: list[CodecChange] = field(default_factory=list)

    @classmethod
    def from_job(cls, job: JobFile, local_steps: int = 1) -> SchemeChooser | None:
        """Return the job's chooser, or None unless the job sets `up: auto`."""
        if (section := job.compression) is None or section.up != "auto":
            return None
        placement = job.placement or PlacementSection()
        # `placement.weights` are the user's own prices, for the objective "weighted".
        prices = Prices(*(OBJECTIVES[placement.objective].price(unit, placement.weights) for unit in UNIT_COSTS))
        # Nodes that evaluate must all hold the model that their metrics are reported for.
        shares_model = section.down_scheme is None and (section.sparse is False or job.evaluation.where == "federated")
        return cls(
            level_schemes_of(job),
            prices,
            job.train.rounds,
            DEFAULT_STEP_S * local_steps,
            section.down_scheme,
            value_bytes(job),
            job.participation,
            shared_level=0 if shares_model else None,
            schedule=None if section.schedule is UNSET else section.schedule,
        )

    def add_peer(self, peer: Peer) -> None:
        """Register a live trainer. A slot keeps its measurements for as long as it stays on its node."""
        existing = self.slots.get(peer.slot)
        if existing is None or existing.node != peer.node:
            link = peer.link
            board = resolve_board(None, peer.tier, core_w=link.core_w)  # the power figures of this kind of node
            byte_j = DEFAULT_BYTE_J if link.byte_j is None else link.byte_j
            self.slots[peer.slot] = SlotState(
                peer.node, LinkEstimator.from_link(link), peer.examples or 1, (board.idle_w, board.core_w), byte_j
            )
            if existing is None or existing.level >= 0:
                self.unassigned_slots.append(peer.slot)
        self.slots[peer.slot].task = peer.task
        self.slots[peer.slot].logged_level = existing.logged_level if existing else 0

    def schemes_for(self, slot: int) -> tuple[Scheme, Scheme]:
        """Return the (up, down) schemes of a slot that has a level."""
        up = self.level_schemes[self.slots[slot].level]
        return up, self.down_scheme or (up if self.shared_level is None else self.level_schemes[self.shared_level])

    def assign_new_slots(self) -> list[int]:
        """Give a level to the slots that have none, and return them, slowest first. Other slots keep theirs."""
        slots = self.slowest_first(self.unassigned_slots)
        self.unassigned_slots = []
        cost_model = self._cost_model(slots)
        choice = cost_model.best_choice()
        if not self.round_s:
            self.round_multiple = cost_model.round_multiple(choice)
        elif cost_model.round_s(choice) < self.round_s:
            choice = cost_model.best_choice_within(self.round_s)
        self._apply_choice(slots, cost_model, choice)
        self.round_s = max(self.round_s, cost_model.round_s(choice))
        self._settle_levels(slots)
        return slots

    def record_arrival(self, slot: int, seconds: float, busy_s: float | None, up_bytes: int) -> None:
        """Record an update that came `seconds` after its round opened. `busy_s` is the compute time that it claims."""
        slot_state = self.slots[slot]
        slot_state.misses = 0
        if slot_state.down_bytes is not None:
            compute_s = min(busy_s, seconds) if busy_s is not None and busy_s >= 0 else 0.0
            slot_state.link.record_answer(seconds, compute_s, HEADER_BYTES + up_bytes + slot_state.down_bytes)

    def close_round(self, round_number: int, loss: float, live: Collection[int], missed: Collection[int]) -> None:
        """Choose the next round's levels. `missed` are the live slots that were called and did not answer in time."""
        self.closed_round = round_number
        if round_number < self.rounds:
            self._revise_levels(round_number, loss, live, missed)
            self._settle_levels(live)
        elif self.shared_level is not None:
            self.shared_level = min(self.shared_level, RESULT_LEVEL)

    def take_changes(self, round_number: int) -> tuple[CodecChange, ...]:
        """Return the changes that belong in the record of this round, and forget them."""
        changes = tuple(change for change in self.unrecorded_changes if change.round <= round_number)
        del self.unrecorded_changes[: len(changes)]
        return changes

    def _settle_levels(self, slots: Iterable[int]) -> None:
        """Let `schedule` overrule the new levels of these slots, and note the changes for the job's history."""
        next_round = self.closed_round + 1
        ordered = [self.slots[slot] for slot in self.slowest_first(slots)]
        if self.schedule is not None:
            codecs = {
                task: change.codec for change in self.schedule if change.round <= next_round for task in change.tasks
            }
            for slot_state in ordered:
                slot_state.level = self.level_schemes.index(Scheme.parse(codecs.get(slot_state.task, "none")))
                slot_state.reason = "named"
        if self.shared_level is not None and next_round <= self.rounds:
            self.shared_level = max(slot_state.level for slot_state in self.slots.values())
        if all(slot_state.level == slot_state.logged_level for slot_state in ordered):
            return
        tasks_by_level: dict[int, list[str]] = {}
        for slot_state in ordered:
            # Without a shared model, it matters which slot of a level is the slowest, even if it has not changed.
            is_slowest = self.shared_level is None and slot_state.level not in tasks_by_level
            if is_slowest or slot_state.level != slot_state.logged_level:
                tasks_by_level.setdefault(slot_state.level, []).append(slot_state.task)
                slot_state.logged_level = slot_state.level
        for level, tasks in tasks_by_level.items():
            self.unrecorded_changes.append(CodecChange(next_round, str(self.level_schemes[level]), tuple(tasks)))

    def _revise_levels(self, round_number: int, loss: float, live: Collection[int], missed: Collection[int]) -> None:
        for slot in missed:
            slot_state = self.slots[slot]
            slot_state.misses += 1
            if slot_state.misses >= MAX_MISSED_ROUNDS:
                slot_state.level = len(self.level_schemes) - 1
                slot_state.reason = "late"
        slots = sorted(slot for slot in live if self.slots[slot].misses < MAX_MISSED_ROUNDS)
        if not slots:
            return
        links = [self.slots[slot].link for slot in slots]
        latest_compute_s = [link.recent_compute_s[-1] for link in links if link.recent_compute_s]
        self.busy_s = median(latest_compute_s or [self.busy_s])
        current_choice = [self.slots[slot].level for slot in slots]
        predicted_multiple = self._cost_model(slots, penalty_exponent=1.0).round_multiple(current_choice)
        self.trend.record_loss(round_number, loss, predicted_multiple)
        cost_model = self._cost_model(slots)
        best_choice = cost_model.best_choice()
        if best_choice != current_choice and self._is_change_worthwhile(
            round_number, slots, cost_model, current_choice, best_choice
        ):
            current_choice = best_choice
            self.last_change_round = round_number
        self._apply_choice(slots, cost_model, current_choice)
        self.round_s = cost_model.round_s(current_choice)
        self.round_multiple = cost_model.round_multiple(current_choice)

    def slowest_first(self, slots: Iterable[int]) -> list[int]:
        """Return the slots by the speed of their links, slowest first.

        The order matters because the slots with one down scheme share one approximation of the model. That of the first
        slot is kept, and a slot that held another needs a full model. A `schedule` has its own order.
        """
        named = (
            task for change in self.schedule or () if change.round == self.closed_round + 1 for task in change.tasks
        )
        ranks = {task: rank for rank, task in enumerate(named)}
        return sorted(
            slots, key=lambda slot: (ranks.get(self.slots[slot].task, len(ranks)), -self.slots[slot].link.byte_s, slot)
        )

    def _is_change_worthwhile(
        self,
        round_number: int,
        slots: Sequence[int],
        cost_model: CostModel,
        current_choice: list[int],
        best_choice: list[int],
    ) -> bool:
        """Whether switching to `best_choice` saves enough to pay for the full models that must then be sent.

        After the first round it always does: all nodes hold the same model, and the choice so far was a guess.
        """
        current_cost, best_cost = cost_model.cost(current_choice), cost_model.cost(best_choice)
        if round_number == 1:
            return True
        # With a shared model a change costs nothing, so a link that has recovered need not show a saving.
        is_milder = self.shared_level is not None and max(best_choice) < max(current_choice)
        if best_cost > (1 - MIN_SAVING) * current_cost and not is_milder:
            return False
        changed_recently = round_number - self.last_change_round < MIN_ROUNDS_BETWEEN_CHANGES
        if changed_recently and best_cost > current_cost / 2:
            return False
        if self.shared_level is not None:
            return True
        new_levels = dict(zip(slots, best_choice, strict=True))
        model_bytes = self.value_count * self.value_bytes
        # Each new level continues from the model of its slowest slot. Slots from another old level need a full model.
        continued_level_by_new_level: dict[int, int] = {}
        needing_full_model = []
        for slot in self.slowest_first(slots):
            old_level = self.slots[slot].level
            continued_level = continued_level_by_new_level.setdefault(new_levels[slot], old_level)
            if continued_level != old_level:
                needing_full_model.append(slot)
        full_model_nodes = [] if self.down_scheme else self._node_costs(needing_full_model)
        slowest_byte_s = max((node.byte_s for node in full_model_nodes), default=0.0)
        waiting_cost = cost_model.price_per_second * model_bytes * slowest_byte_s
        payback_rounds = min(PAYBACK_ROUNDS, self.rounds - round_number)
        saving = payback_rounds * (current_cost - best_cost) / cost_model.round_multiple(best_choice)
        return saving > waiting_cost + model_bytes * sum(map(cost_model.price_per_byte, full_model_nodes))

    def _apply_choice(self, slots: Sequence[int], cost_model: CostModel, choice: Sequence[int]) -> None:
        for slot, level, reason in zip(slots, choice, cost_model.reasons(choice), strict=True):
            self.slots[slot].level = level
            self.slots[slot].reason = reason

    def _cost_model(self, slots: Sequence[int], penalty_exponent: float | None = None) -> CostModel:
        """Build the cost model for these slots.

        With `participation`, a node also downloads the changes of the rounds in which it was not sampled, but never
        more than an uncompressed model. `Scheme()` means no compression.
        """

        def size(scheme: Scheme) -> int:
            return payload_bytes(scheme, [(self.value_count,)], self.value_bytes)

        rounds_between_calls = 1.0
        if self.participation is not None:
            rounds_between_calls = len(self.slots) / self.participation.sample_size(len(self.slots))
        exponent = self.trend.penalty_exponent if penalty_exponent is None else penalty_exponent
        levels = [
            CompressionLevel(
                up,
                HEADER_BYTES + size(up) + min(size(Scheme()), rounds_between_calls * size(self.down_scheme or up)),
                (ALL_ROUNDS_BY_SCHEME[up] / ROUNDS_BY_SCHEME[Scheme()]) ** exponent,
            )
            for up in self.level_schemes
        ]
        return CostModel(levels, self._node_costs(slots), self.prices)

    def _node_costs(self, slots: Sequence[int]) -> list[NodeCosts]:
        costs = []
        for slot in slots:
            slot_state = self.slots[slot]
            idle_w, core_w = slot_state.watts
            fixed_s = slot_state.link.fixed_s(self.busy_s)
            work_j = core_w * self.busy_s
            costs.append(NodeCosts(fixed_s, slot_state.link.byte_s, slot_state.rows, idle_w, work_j, slot_state.byte_j))
        return costs

    # -- reporting -------------------------------------------------------------------------

    def metric_commands(self, live: Iterable[int]) -> list[ReportMetric]:
        """Report the number of nodes for each scheme and reason, with 0 for a pair that no longer has any."""
        counts = Counter(
            codec_gauge(str(self.level_schemes[level]), reason)
            for (level, reason), group in self._group_by_level(live).items()
            for _ in group
        )
        self.reported_gauges = sorted({*self.reported_gauges, *counts})
        return [ReportMetric(name, float(counts[name])) for name in self.reported_gauges]

    def status_lines(self, live: Iterable[int]) -> list[str]:
        """Return a line for the user about each scheme and reason, followed by one about the modelled round."""
        lines = []
        for (level, reason), group in sorted(self._group_by_level(live).items()):
            names = format_list([slot_state.node for slot_state in group], MAX_NAMED_NODES)
            rate = ""
            if reason == "time":
                slowest_kb_s = 1e-3 / max(slot_state.link.byte_s for slot_state in group)
                prefix = "from " if len(group) > 1 else ""
                rate = f" ({prefix}{slowest_kb_s:,.0f} kB/s)"
            lines.append(f"{self.level_schemes[level]} for {names}{rate}: {REASON_TEXTS[reason]}")
        if not lines:
            return []
        evidence = ""
        if self.trend.penalty_exponent != 1.0:
            comparison = "more" if self.trend.penalty_exponent > 1 else "fewer"
            evidence = f", and the job's loss suggests {comparison} than usual"
        summary = (
            f"modelled: {self.round_s:.2g} s a round, "
            f"{self.round_multiple:.2f} times the rounds without compression{evidence}"
        )
        return [*lines, summary]

    def _group_by_level(self, live: Iterable[int]) -> Mapping[tuple[int, CodecReason], list[SlotState]]:
        groups: dict[tuple[int, CodecReason], list[SlotState]] = {}
        for slot in sorted(live):
            slot_state = self.slots[slot]
            if slot_state.level >= 0:
                groups.setdefault((slot_state.level, slot_state.reason), []).append(slot_state)
        return groups

"""One node's part of an average consensus: the turns of one epoch, sans-IO. Used by fog (led by a head) and by gossip.

An **epoch** fixes members, links, weights and the number of turns. It begins from the inputs (w_i, n_i); if a member or a
link changes, a new epoch begins from the same inputs and the old one's values are forgotten, so that no data is counted
twice or lost. In each turn a node sends its y (in the dtype of the model) and m to its neighbours, and adds
sum_j W_ij (y_j - y_i) of the *sent* values, including its own: rounding on the wire then moves the nodes, never the sum.

| op      | inputs                    | numbers in      | outputs      | numbers out |
|---------|---------------------------|-----------------|--------------|-------------|
| pair    | weights, before           | n, gain         | value, sent  |             |
| mix     | value, sent, from0, from1 … | w0, w1 …, m, m0, m1 …, clip | value, sent | change, kept0 …, bad |
| sketch  | value                     | size, seed      | sketch       | exact       |
| settle  | value                     | m, part, of     | weights      |             |

value: y = n w in float64, with `weights_before` y = n (before + gain (w - before)); sent: y in the model's dtype; change: Euclidean norm of what the turn added; sketch: a random linear
projection of y to `size` numbers (y itself if it is not longer: exact = 1); settle: y / m in the model's dtype, of = 1: as weights,
of > 1: slice number `part` of `of`, flat.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct, field

from fog_common.runtime.machine import Command, Handle, OpCompleted, Ref, RunOp, Send
from fog_common.wire.types import MAX_FLEET_ITEMS, AnyFloat, NonNegativeFloat, NonNegativeInts, Round, ShortStr
from fog_learning.protocols.tree.share_channel import PLAIN_SHARE_CHANNEL, PublicCopies, ShareChannel

MAX_MASS: Final = 2.0**53
"""Of any member."""
MASS_TOLERANCE: Final = 1e-9
ContactTimes = Annotated[dict[ShortStr, NonNegativeFloat], Meta(max_length=MAX_FLEET_ITEMS)]
"""Task in range of a node that moves -> seconds for which it is expected to stay so."""
Epoch = NonNegativeInts
"""Ordered name of an epoch: a later epoch replaces an earlier one. fog: the head's line, its view and incarnation, a count, the round."""


class ConsensusShare(Struct, frozen=True, tag="Share"):
    """Member -> neighbour: the sender's pair (y, m) before the turn. The receiver drops shares of older epochs and keeps those of newer ones."""

    epoch: Epoch
    iteration: Round = field(name="turn")
    value: Ref
    mass: AnyFloat


class ConsensusState(Struct):
    """State of one member in one epoch."""

    epoch: Epoch = ()
    link_weights: dict[str, float] = field(default_factory=dict, name="links")
    """Neighbour (task id) -> W_ij, in sorted order."""
    iterations: int = field(default=0, name="turns")
    """Number of turns of the epoch."""
    iteration: int = field(default=0, name="turn")
    """Number of turns done."""
    mass: float = 0.0
    """m_i."""
    phase: Literal["idle", "pairing", "waiting", "mixing", "settled"] = "idle"
    value: Ref | None = None
    sent_value: Ref | None = field(default=None, name="sent")
    last_change_norm: float = field(default=0.0, name="change")
    """Euclidean norm of what the last turn added."""
    inbox: dict[str, list[ConsensusShare]] = field(default_factory=dict)
    """Unused shares by sender, of this epoch or of one that has not begun here."""
    clip: float = 0.0
    """Longest difference between two neighbours' models that counts as it is (He et al. 2022, ClippedGossip); a longer one counts as one of
    this length, at both ends of the link, so that the sum over all stays. 0: any."""
    max_mass: float = field(default=MAX_MASS, name="most")
    """Largest n of the members, and so, but for rounding, the largest m in any turn: a share with more does not count."""
    got_invalid_share: bool = field(default=False, name="spoiled")
    """A neighbour's share did not fit ours, and counts as one that never came."""
    public_copies: PublicCopies | None = field(default=None, name="copies")
    """With compression; every epoch then has the same links, and runs to its end."""

    @property
    def channel(self) -> ShareChannel:
        return self.public_copies or PLAIN_SHARE_CHANNEL

    def begin_epoch(
        self,
        epoch: Epoch,
        link_weights: dict[str, float],
        iterations: int,
        weights: Ref,
        n: float,
        max_examples: float = MAX_MASS,
        weights_before: Ref | None = None,
        gain: float = 1.0,
    ) -> list[Command]:
        """Begin an epoch from the input (weights, n). An epoch that is not newer is ignored.

        most: largest n of the members. before: the weights before the training; the input is then before + gain (weights - before).
        """
        if epoch <= self.epoch:
            return []
        self.epoch, self.link_weights, self.iterations, self.iteration = (
            epoch,
            dict(sorted(link_weights.items())),
            iterations,
            0,
        )
        self.mass, self.max_mass, self.phase, self.value, self.sent_value = (
            float(n),
            max_examples * (1 + MASS_TOLERANCE),
            "pairing",
            None,
            None,
        )
        valid_shares = {
            sender: [share for share in shares if share.epoch > epoch or self._is_valid_share(share)]
            for sender, shares in self.inbox.items()
        }
        self.inbox = {sender: shares for sender, shares in valid_shares.items() if shares}
        epoch_name = "-".join(str(part) for part in epoch)
        output_handles = {"value": Handle(f"y-{epoch_name}"), "sent": Handle(f"s-{epoch_name}")}
        if weights_before is None:
            return [RunOp("pair", {"weights": weights}, ("paired", *epoch), {"n": float(n)}, output_handles)]
        return [
            self.channel.pair_op(
                {"weights": weights, "before": weights_before},
                ("paired", *epoch),
                {"n": float(n), "gain": gain},
                output_handles,
            )
        ]

    def extend(self, iterations: int) -> list[Command]:
        """Go on until `iterations` turns are done."""
        if iterations <= self.iterations or self.phase == "idle":
            return []
        self.iterations = iterations
        return self._send_shares() if self.phase == "settled" else []

    def receive_share(self, sender: str, share: ConsensusShare) -> list[Command]:
        """Keep a neighbour's share until its turn; repeated and outdated shares are dropped."""
        if (
            not 0 < share.mass < MAX_MASS
            or share.epoch < self.epoch
            or (
                share.epoch == self.epoch
                and (
                    share.iteration < self.iteration
                    or sender not in self.link_weights
                    or not self._is_valid_share(share)
                )
            )
        ):
            return []
        stored_shares = self.inbox.setdefault(sender, [])
        if any((other.epoch, other.iteration) == (share.epoch, share.iteration) for other in stored_shares):
            return []
        newest_epoch = max(other.epoch for other in [*stored_shares, share])
        # of the epochs that have not begun here only the newest can still count
        self.inbox[sender] = [other for other in [*stored_shares, share] if other.epoch in (self.epoch, newest_epoch)]
        return self._mix_if_ready() if share.epoch == self.epoch else []

    def on_op_completed(self, event: OpCompleted) -> list[Command]:
        """Go on after `pair_op` or `mix_op`; ops of another epoch are ignored."""
        match event.tag:
            case ("paired", *epoch) if tuple(epoch) == self.epoch and self.phase == "pairing":
                self.value, self.sent_value = event.refs["value"], event.refs["sent"]
                self.channel.on_op_completed(event)
                return self._send_shares()
            case ("mixed", iteration, *epoch) if (
                tuple(epoch) == self.epoch and iteration == self.iteration and self.phase == "mixing"
            ):
                self.value, self.sent_value = event.refs["value"], event.refs["sent"]
                if invalid_position := int(event.numbers.get("bad", 0)):
                    name = [name for name in self.link_weights if self._current_share(name) is not None][
                        invalid_position - 1
                    ]
                    self.inbox[name] = [
                        share
                        for share in self.inbox[name]
                        if (share.epoch, share.iteration) != (self.epoch, self.iteration)
                    ]
                    self.phase, self.got_invalid_share = "waiting", True
                    return []
                self.channel.on_op_completed(event)
                self.last_change_norm, metrics = event.numbers.get("change", 0.0), event.numbers
                self.mass += sum(
                    metrics.get(f"kept{i}", 1.0) * w * (share.mass - self.mass)
                    for i, (w, share) in enumerate(self._weighted_shares())
                )
                self._drop_used_shares()
                self.iteration += 1
                return self._send_shares()
        return []

    def missing_neighbours(self) -> tuple[str, ...]:
        """Neighbours whose share of this turn is missing."""
        return (
            tuple(name for name in self.link_weights if self._current_share(name) is None)
            if self.phase == "waiting"
            else ()
        )

    def stop(self) -> None:
        """Forget the values; a later epoch may begin."""
        self.phase, self.value, self.sent_value, self.link_weights, self.inbox = "idle", None, None, {}, {}

    # -- inside --------------------------------------------------------------------------

    def _is_valid_share(self, share: ConsensusShare) -> bool:
        """Whether a share belongs to this epoch and can be of one of its members."""
        return share.epoch == self.epoch and share.mass <= self.max_mass

    def _send_shares(self) -> list[Command]:
        """Send the shares of the next turn, or settle after the last."""
        if self.iteration >= self.iterations:
            self.phase = "settled"
            return []
        self.phase = "waiting"
        assert self.sent_value is not None
        share = ConsensusShare(self.epoch, self.iteration, self.sent_value, self.mass)
        return [*(Send(name, share, once=True) for name in self.link_weights), *self._mix_if_ready()]

    def _current_share(self, name: str) -> ConsensusShare | None:
        return next(
            (
                share
                for share in self.inbox.get(name, ())
                if share.epoch == self.epoch and share.iteration == self.iteration
            ),
            None,
        )

    def _weighted_shares(self) -> list[tuple[float, ConsensusShare]]:
        return [(w, share) for name, w in self.link_weights.items() if (share := self._current_share(name)) is not None]

    def _mix_if_ready(self) -> list[Command]:
        shares = self._weighted_shares()
        if self.phase != "waiting" or len(shares) < len(self.link_weights):
            return []
        assert self.value is not None
        assert self.sent_value is not None
        self.phase = "mixing"
        refs = {
            "value": self.value,
            "sent": self.sent_value,
            **{f"from{i}": share.value for i, (_, share) in enumerate(shares)},
        }
        output_handles = {"value": self.value} if isinstance(self.value, Handle) else {}
        params: dict[str, float | int | str] = {f"w{i}": w for i, (w, _) in enumerate(shares)}
        params |= {"m": self.mass, **{f"m{i}": share.mass for i, (_, share) in enumerate(shares)}}
        if self.clip:
            params["clip"] = self.clip
        return [
            self.channel.mix_op(
                refs,
                ("mixed", self.iteration, *self.epoch),
                params,
                output_handles,
                is_last_iteration=self.iteration + 1 >= self.iterations,
            )
        ]

    def _drop_used_shares(self) -> None:
        """Drop the shares of the finished turn."""
        for sender in list(self.inbox):
            later_shares = [
                share
                for share in self.inbox[sender]
                if share.epoch > self.epoch or (share.epoch == self.epoch and share.iteration > self.iteration)
            ]
            if later_shares:
                self.inbox[sender] = later_shares
            else:
                del self.inbox[sender]


def sketch_seed(seed: int, epoch: Epoch, iteration: int) -> str:
    """A new draw each time, so that a bad one does not stay."""
    return "/".join(str(part) for part in (seed, *epoch, iteration))

"""One node's part in an average consensus, in which nodes average their models by exchanging them with neighbours.

The method `fog` uses it under a head that leads the cluster, and the method `gossip` without one.

Node i has the input (w_i, n_i), which is its weights and its example count. It holds a *value* y_i, initially n_i w_i,
and a *mass* m_i, initially n_i. Its estimate of the weighted mean is y_i / m_i. In each iteration (a "turn" in job
files) it sends its neighbours a *share*: y in the model's dtype, and m. It then adds sum_j W_ij (y_j - y_i), computed
from the values as they were sent, including its own. Rounding on the wire may therefore move a node, but never changes
the sum over all nodes.

An *epoch* fixes the members, links, mixing weights W and number of iterations. If a member or a link changes, a new
epoch starts from the same inputs and the old values are forgotten, so that no data is lost or counted twice.

The code does no I/O and returns commands. It works on tensors through these ops:

| op     | inputs                      | params                            | outputs     | metrics              |
|--------|-----------------------------|-----------------------------------|-------------|----------------------|
| pair   | weights, before             | n, gain, last                     | value, sent |                      |
| mix    | value, sent, from0, from1 … | w0, w1 …, m, m0, m1 …, clip, last | value, sent | change, kept0 …, bad |
| sketch | value                       | size, seed                        | sketch      | exact                |
| settle | value                       | m, part, of                       | weights     |                      |

`pair` makes y from the input, and `mix` does one iteration. `sketch` projects y to a few numbers from which the error
can be estimated, and `settle` returns y / m, or slice `part` out of `of` slices. `sent` is y as it travels, and `from0`
is the first neighbour's. `kept0` is the fraction of that neighbour's y_j - y_i that clipping has left, and `bad` is the
position, from 1, of an invalid share. `ops/consensus.py` has the details.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct, field

from fog_common.runtime.machine import Command, Handle, OpCompleted, OpParams, Ref, RunOp, Send, Waiting
from fog_common.wire.types import MAX_FLEET_ITEMS, AnyFloat, NonNegativeFloat, NonNegativeInts, Round, ShortStr
from fog_learning.protocols.consensus.share_channel import PublicCopies

MAX_MASS: Final = 2.0**53
"""The upper limit on the mass of any member."""
MASS_TOLERANCE: Final = 1e-9
ContactTimes = Annotated[dict[ShortStr, NonNegativeFloat], Meta(max_length=MAX_FLEET_ITEMS)]
"""How many more seconds a mobile node expects each other node in its range to stay there."""
Epoch = NonNegativeInts
"""The id of an epoch. Ids are ordered, and a later epoch replaces an earlier one.

In `fog` it consists of numbers that rise when the head or one of its ancestors in the aggregation tree restarts or
moves to another node, then a count of the head's epochs, and then the round.
"""


class ConsensusShare(Struct, frozen=True, tag="Share"):
    """Member -> neighbour: the sender's value and mass before an iteration.

    The receiver drops shares of older epochs, and keeps those of newer ones until it starts that epoch.
    """

    epoch: Epoch
    iteration: Round = field(name="turn")
    value: Ref
    mass: AnyFloat


class ConsensusState(Struct):
    """One member's state in one epoch of a consensus.

    Phases:

    - `idle`: No epoch is running. `begin_epoch` starts a newer epoch from any phase.
    - `pairing`: An op makes the value and the first share from the input.
    - `waiting`: The member has sent its share of this iteration, and waits for that of every neighbour.
    - `mixing`: An op mixes the shares. The member then returns to `waiting`, unless this was the last iteration.
    - `settled`: All iterations are done. `extend` can add more.

    An iteration uses exactly one share from each neighbour, of the same epoch and iteration, so both ends of a link mix
    the same values. Shares that arrive early wait in `inbox`.
    """

    epoch: Epoch = ()
    link_weights: dict[str, float] = field(default_factory=dict, name="links")
    """The mixing weight W_ij of each neighbour, sorted by the neighbour's name."""
    iterations: int = field(default=0, name="turns")
    iteration: int = field(default=0, name="turn")
    mass: float = 0.0
    phase: Literal["idle", "pairing", "waiting", "mixing", "settled"] = "idle"
    value: Ref | None = None
    sent_value: Ref | None = field(default=None, name="sent")
    last_change_norm: float = field(default=0.0, name="change")
    """The Euclidean norm of what the last iteration added to the value."""
    inbox: dict[str, list[ConsensusShare]] = field(default_factory=dict)
    """The unused shares of each sender, of this epoch or of one that has not started here yet."""
    clip: float = 0.0
    """The length to which the difference between two neighbours' models is clipped, or 0 for no clipping.

    This is ClippedGossip (He et al. 2022). Both ends of a link clip alike, so the sum over all nodes is preserved.
    """
    max_mass: float = field(default=MAX_MASS, name="most")
    """The largest example count of any member. Mixing cannot exceed it, so a share with a larger mass is dropped."""
    got_invalid_share: bool = field(default=False, name="spoiled")
    """Whether a neighbour's share did not match this node's model. It is treated as if it had never arrived."""
    public_copies: PublicCopies | None = field(default=None, name="copies")
    """The state of compression (CHOCO-Gossip, Koloskova et al. 2019), if it is used.

    Every epoch must then have the same links and run to its end.
    """

    is_final: bool = False
    """Whether the epoch is one of `gossip`, which is never extended, so that its last op may round the value."""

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
        """Start an epoch, unless it is no newer than the current one.

        Args:
            link_weights: The mixing weight of each neighbour.
            weights: This node's trained weights.
            n: This node's example count, which is its initial mass.
            max_examples: The largest `n` of any member.
            weights_before: The weights before training. If they are given, the input is weights_before + gain *
                (weights - weights_before).
            gain: The factor that scales the change made by training.
        """
        if epoch <= self.epoch:
            return []
        self.epoch = epoch
        self.link_weights = dict(sorted(link_weights.items()))
        self.iterations = iterations
        self.iteration = 0
        self.mass = float(n)
        self.max_mass = max_examples * (1 + MASS_TOLERANCE)
        self.is_final = weights_before is not None
        self.phase = "pairing"
        self.value = None
        self.sent_value = None
        valid_shares = {
            sender: [share for share in shares if share.epoch > epoch or self._is_valid_share(share)]
            for sender, shares in self.inbox.items()
        }
        self.inbox = {sender: shares for sender, shares in valid_shares.items() if shares}
        epoch_name = "-".join(map(str, epoch))
        output_handles = {"value": Handle(f"y-{epoch_name}"), "sent": Handle(f"s-{epoch_name}")}
        if weights_before is None:
            return [RunOp("pair", {"weights": weights}, ("paired", *epoch), {"n": float(n)}, output_handles)]
        inputs = {"weights": weights, "before": weights_before}
        params: OpParams = {"n": float(n), "gain": gain, "last": int(not iterations)}
        op = RunOp("pair", inputs, ("paired", *epoch), params, output_handles)
        return [self.public_copies.pair_op(op) if self.public_copies else op]

    def extend(self, iterations: int) -> list[Command]:
        """Continue until `iterations` iterations are done in total."""
        if iterations <= self.iterations or self.phase == "idle":
            return []
        self.iterations = iterations
        return self._send_shares() if self.phase == "settled" else []

    def receive_share(self, sender: str, share: ConsensusShare) -> list[Command]:
        """Keep a neighbour's share until its iteration is due. Duplicate and outdated shares are dropped."""
        if not 0 < share.mass < MAX_MASS or share.epoch < self.epoch:
            return []
        if share.epoch == self.epoch:
            is_outdated = share.iteration < self.iteration
            if is_outdated or sender not in self.link_weights or not self._is_valid_share(share):
                return []
        stored_shares = self.inbox.setdefault(sender, [])
        if any((other.epoch, other.iteration) == (share.epoch, share.iteration) for other in stored_shares):
            return []
        newest_epoch = max(other.epoch for other in [*stored_shares, share])
        # Of the epochs that have not started here yet, only the newest can still be needed.
        self.inbox[sender] = [other for other in [*stored_shares, share] if other.epoch in (self.epoch, newest_epoch)]
        return self._mix_if_ready() if share.epoch == self.epoch else []

    def on_op_completed(self, event: OpCompleted) -> list[Command]:
        """Continue after a `pair` or `mix` op. Ops of another epoch are ignored."""
        match event.tag:
            case ("paired", *epoch) if tuple(epoch) == self.epoch and self.phase == "pairing":
                self.value = event.refs["value"]
                self.sent_value = event.refs["sent"]
                if self.public_copies:
                    self.public_copies.on_op_completed(event)
                return self._send_shares()
            case ("mixed", self.iteration, *epoch) if tuple(epoch) == self.epoch and self.phase == "mixing":
                self.value = event.refs["value"]
                self.sent_value = event.refs["sent"]
                metrics = event.numbers
                if invalid_position := int(metrics.get("bad", 0)):
                    senders = [name for name in self.link_weights if self._current_share(name) is not None]
                    name = senders[invalid_position - 1]
                    invalid_share = self._current_share(name)
                    self.inbox[name] = [share for share in self.inbox[name] if share is not invalid_share]
                    self.phase = "waiting"
                    self.got_invalid_share = True
                    return []
                if self.public_copies:
                    self.public_copies.on_op_completed(event)
                self.last_change_norm = metrics.get("change", 0.0)
                self.mass += sum(
                    metrics.get(f"kept{i}", 1.0) * w * (share.mass - self.mass)
                    for i, (w, share) in enumerate(self._weighted_shares())
                )
                self._drop_used_shares()
                self.iteration += 1
                return self._send_shares()
        return []

    def missing_neighbours(self) -> tuple[str, ...]:
        """Return the neighbours whose share of this iteration has not arrived."""
        if self.phase != "waiting":
            return ()
        return tuple(name for name in self.link_weights if self._current_share(name) is None)

    def waiting(self, since: float, until: float | None) -> Waiting:
        """Describe, for the job's status, whose shares are missing. Users know an iteration as a "turn"."""
        missing, count = self.missing_neighbours(), len(self.link_weights)
        what = f"neighbours (turn {self.iteration + 1} of {self.iterations})"
        return Waiting(what, count - len(missing), count, missing, since, until)

    def stop(self) -> None:
        """Abandon the epoch and forget its values. A later epoch may still start."""
        self.phase = "idle"
        self.value = None
        self.sent_value = None
        self.link_weights = {}
        self.inbox = {}

    # -- helpers -------------------------------------------------------------------------

    def _is_valid_share(self, share: ConsensusShare) -> bool:
        """Whether a share belongs to this epoch, and has a mass that one of its members could have."""
        return share.epoch == self.epoch and share.mass <= self.max_mass

    def _send_shares(self) -> list[Command]:
        """Send the shares of the next iteration, or settle after the last."""
        if self.iteration >= self.iterations:
            self.phase = "settled"
            return []
        self.phase = "waiting"
        assert self.sent_value is not None
        share = ConsensusShare(self.epoch, self.iteration, self.sent_value, self.mass)
        # A new epoch repeats the first share. It therefore goes by its digest and not as one-time bytes, so that a
        # transfer which is under way continues instead of starting again.
        return [*(Send(name, share) for name in self.link_weights), *self._mix_if_ready()]

    def _current_share(self, name: str) -> ConsensusShare | None:
        for share in self.inbox.get(name, ()):
            if share.epoch == self.epoch and share.iteration == self.iteration:
                return share
        return None

    def _weighted_shares(self) -> list[tuple[float, ConsensusShare]]:
        return [(w, share) for name, w in self.link_weights.items() if (share := self._current_share(name)) is not None]

    def _mix_if_ready(self) -> list[Command]:
        shares = self._weighted_shares() if len(self.inbox) >= len(self.link_weights) else []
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
        params: OpParams = {f"w{i}": w for i, (w, _) in enumerate(shares)}
        params |= {"m": self.mass, **{f"m{i}": share.mass for i, (_, share) in enumerate(shares)}}
        if self.clip:
            params["clip"] = self.clip
        is_last_iteration = self.iteration + 1 >= self.iterations
        if self.is_final and is_last_iteration:
            params["last"] = 1
        tag: tuple[str | int, ...] = ("mixed", self.iteration, *self.epoch)
        op = RunOp("mix", refs, tag, params, output_handles)
        return [self.public_copies.mix_op(op, is_last_iteration) if self.public_copies else op]

    def _drop_used_shares(self) -> None:
        for sender in list(self.inbox):
            later_shares = [
                share for share in self.inbox[sender] if (share.epoch, share.iteration) > (self.epoch, self.iteration)
            ]
            if later_shares:
                self.inbox[sender] = later_shares
            else:
                del self.inbox[sender]


def sketch_seed(seed: int, epoch: Epoch, iteration: int) -> str:
    """Return the seed of a sketch. It differs each time, so that an unlucky projection is not repeated."""
    return "/".join(map(str, (seed, *epoch, iteration)))

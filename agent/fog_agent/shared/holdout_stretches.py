"""Decides which captured inputs are held out, so that near copies lie on one side and count once. It does no I/O.

An input without near copies stands alone, and its hash decides. Near copies that come at other times follow the first.

A stream is cut into steps: a step begins with its anchor, and lasts while the inputs are near copies of that. So a step
is a fraction of a second while something moves, and a whole night while a machine is idle. Of every ten steps, two are
held out, one on either side of them is left unused as a gap, and six train. Such a run of steps is a stretch, and a
held-out stretch is one example for the gate.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, Literal

from msgspec import Struct

if TYPE_CHECKING:
    from fog_agent.shared.near_copies import Likeness

Side = Literal["training", "held_out", "unused"]

HELD_OUT_EVERY: Final = 5
"""One in this many randomly captured rows is held out for evaluation."""
SIDE_BY_STEP: Final[tuple[Side, ...]] = ("held_out", "held_out", "unused", *("training",) * 6, "unused")
FIRST_HELD_OUT_STEP: Final = -4
FIRST_TRAINING_STEP: Final = 3
"""A stream begins with six steps on one side, so that a short one, such as a part that passes by, is not divided.
Steps below 0 are held out.
"""


class Placement(Struct):
    """Where one distinct input belongs. Inputs, anchors and stretches are named by the digest of an input."""

    digest: int
    stretch: int
    anchor: int
    step: int | None
    """It is None for an input that stands alone, which may yet turn out to be part of a stream."""
    side: Side | None
    is_revisit: bool
    """Its step shows a scene again that an earlier step has shown."""
    is_random: bool
    """Some copy was drawn at random. Inputs that were only captured for being hard would bias the gate."""
    is_labelled: bool


def is_drawn(digest: int) -> bool:
    """Whether the first four of a digest's seven bytes select it for being held out."""
    return (digest >> 24) % HELD_OUT_EVERY == 0


def place_streams(placements: Sequence[Placement], likeness: Likeness) -> None:
    """Put those inputs of a sequence into stretches that have near copies and are in none yet.

    `placements` are in the order of the sketches of `likeness`: first the sequence, and then other inputs of the store.
    """
    neighbours = likeness.earlier_neighbours
    index_by_digest = {placement.digest: index for index, placement in enumerate(placements)}
    has_successor = {earlier for found in neighbours for earlier in found}
    has_successor.update(likeness.follows_on[1:].nonzero()[0].tolist())
    for row, placement in enumerate(placements[: len(neighbours)]):
        previous = placements[neighbours[row][0]] if neighbours[row] else None
        if placement.step is not None:
            if previous is not None and _is_late_start(placement, previous):
                anchor = index_by_digest.get(previous.anchor)
                if anchor is not None and likeness.resembles(row, anchor):
                    _join(placement, previous, previous.is_revisit)
            continue
        if previous is not None:
            anchor = index_by_digest.get(previous.anchor)
            if anchor is None or likeness.resembles(row, anchor):
                _join(placement, previous, previous.is_revisit)
                continue
        elif likeness.follows_on[row]:
            previous = placements[row - 1]
        # A signal that changes smoothly passes through its old values all the time, and that is no revisit.
        may_revisit = previous is None or likeness.is_picture
        seen = _same_scene(placements, likeness, row) if may_revisit else None
        if seen is not None and (previous is None or seen.stretch != previous.stretch):
            _join(placement, seen, is_revisit=True)
        elif previous is not None and previous.step is not None and not previous.is_revisit:
            is_same_stretch = _side_of(previous.step + 1) == _side_of(previous.step)
            placement.stretch = previous.stretch if is_same_stretch else placement.digest
            _set_step(placement, previous.step + 1)
        elif previous is not None or row in has_successor or likeness.same_scene[row].any():
            _set_step(placement, FIRST_HELD_OUT_STEP if is_drawn(placement.stretch) else FIRST_TRAINING_STEP)
    # Where streams meet or a scene returns, the steps leave no gap.
    for row, found in enumerate(neighbours):
        for earlier in found:
            pair = placements[row], placements[earlier]
            for one, other in (pair, pair[::-1]):
                if one.side == "training" and other.side == "held_out":
                    one.side = "unused"


def place_alone(placement: Placement, earlier_copies: Sequence[Placement]) -> None:
    """Put an input that is in no stream with its first near copy that is used, or else where its hash says."""
    # One close neighbour may be chance, which is too little to let a held-out row train.
    if placement.side == "held_out" and not placement.is_labelled and len(earlier_copies) == 1:
        placement.stretch = placement.digest
        return
    for copy in earlier_copies:
        if copy.side is not None and copy.side != "unused":
            placement.stretch = copy.stretch
            _set_side(placement, copy.side)
            return
    if placement.side is None:
        placement.side = "held_out" if placement.is_random and is_drawn(placement.digest) else "training"


def keep_apart(placement: Placement, earlier_copies: Sequence[Placement]) -> None:
    """Leave an input of a stream unused if an earlier near copy of it lies on the other side."""
    if any({placement.side, copy.side} == {"training", "held_out"} for copy in earlier_copies):
        placement.side = "unused"


def _is_late_start(placement: Placement, previous: Placement) -> bool:
    """Whether a stream seemed to begin with this step, because the rows before it were only recognised later."""
    is_first_step = placement.step in (FIRST_HELD_OUT_STEP, FIRST_TRAINING_STEP) and not placement.is_revisit
    return is_first_step and previous.step is not None and previous.stretch != placement.stretch


def _same_scene(placements: Sequence[Placement], likeness: Likeness, row: int) -> Placement | None:
    matches = (placements[index] for index in likeness.same_scene[row].nonzero()[0])
    return next((match for match in matches if match.step is not None), None)


def _join(placement: Placement, other: Placement, is_revisit: bool) -> None:
    assert other.step is not None
    placement.stretch = other.stretch
    placement.anchor = other.anchor
    placement.is_revisit = is_revisit
    _set_step(placement, other.step)


def _set_step(placement: Placement, step: int) -> None:
    placement.step = step
    _set_side(placement, _side_of(step))


def _set_side(placement: Placement, side: Side) -> None:
    """Give an input a side. One with a label never changes sides, since it may have trained or counted."""
    would_change_sides = placement.is_labelled and placement.side not in (None, side)
    would_bias = side == "held_out" and not placement.is_random
    placement.side = "unused" if would_change_sides or would_bias else side


def _side_of(step: int) -> Side:
    return SIDE_BY_STEP[max(0, step) % len(SIDE_BY_STEP)]

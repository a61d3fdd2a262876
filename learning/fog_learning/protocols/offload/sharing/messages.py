"""The messages of row sharing, in which each trainer gives a sample of its training rows to the others.

A trainer is the *owner* of the rows in its sample. The runtime passes on a `RowMessage` only with the nodes' consent,
and a `ForwardedRowMessage` only if the rows' owners consent too.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from msgspec import field

from fog_common.runtime.delivery.consent_gate import RowPermissions
from fog_common.runtime.machine import ForwardedRowMessage, Ref, RowMessage
from fog_common.wire.control.slots import Slots
from fog_common.wire.types import NonNegativeInt, SlotNumber


class RowSample(RowMessage, frozen=True, tag="Given"):
    """The rows that a trainer offers for others to train on. `labels` counts all of its rows by class."""

    slot: SlotNumber
    rows: Ref
    labels: Ref


class SharedRowSet(ForwardedRowMessage, frozen=True, tag="Shared"):
    """The shared rows that the keeper sends to a trainer. A higher `set_number` from that keeper replaces them."""

    set_number: NonNegativeInt = field(name="number")
    rows: Ref


def plan_shared_sets(
    receiver_slots: Slots,
    sample_slots: Collection[int],
    may_move: RowPermissions,
    missing_classes_of: Callable[[int], bytes] = lambda slot: b"",
) -> dict[str, tuple[Slots, bytes]]:
    """Decide whose rows each receiver gets.

    A receiver gets the rows of the owners that allow it to have them. Receivers that get the same rows share one set.

    Args:
        receiver_slots: The slots that should get shared rows.
        sample_slots: The slots whose samples are available.
        may_move: Says which owners let their rows go to which receivers.
        missing_classes_of: Returns a mask of the classes that a receiver should get, or b"" for all of them.

    Returns:
        The owners and the class mask of each set, keyed by its `set_name`.
    """
    receivers_by_need: dict[tuple[frozenset[int], bytes], list[int]] = {}
    for receiver in receiver_slots:
        need = (may_move.allowed_owners(receiver), missing_classes_of(receiver))
        receivers_by_need.setdefault(need, []).append(receiver)
    sets: dict[str, tuple[Slots, bytes]] = {}
    for (allowed_owners, missing_classes), receivers in receivers_by_need.items():
        owners = [slot for slot in sample_slots if slot in allowed_owners]
        only_returns_rows_to_owner = len(owners) == 1 and owners == receivers
        if owners and not only_returns_rows_to_owner:
            sets[set_name(Slots.of(*receivers), Slots.of(*owners))] = (Slots.of(*owners), missing_classes)
    return sets


def set_name(receivers: Slots, owners: Slots) -> str:
    """Return the name of the set that holds these owners' rows for these receivers.

    It is "RECEIVERS.OWNERS", each a bitmap of slots in hex. `ops.share_rows` names its outputs this way.
    """
    return f"{receivers.bits().hex()}.{owners.bits().hex()}"


def parse_set_name(name: str) -> tuple[Slots, Slots]:
    """Return the receivers and the owners in a name from `set_name`."""
    receivers, _, owners = name.partition(".")
    return Slots.from_bits(bytes.fromhex(receivers)), Slots.from_bits(bytes.fromhex(owners))

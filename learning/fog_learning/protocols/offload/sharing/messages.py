"""Messages between nodes that share rows and the task that keeps them."""

from __future__ import annotations

from collections.abc import Callable, Collection

from msgspec import field

from fog_common.runtime.delivery.consent_gate import RowPermissions
from fog_common.runtime.machine import ForwardedRowMessage, Ref, RowMessage
from fog_common.wire.control.slots import Slots
from fog_common.wire.types import NonNegativeInt, SlotNumber


class RowSample(RowMessage, frozen=True, tag="Given"):
    """Trainer -> keeper: rows that others may train on. labels: how many rows of each class the slot has."""

    slot: SlotNumber
    rows: Ref
    labels: Ref


class SharedRowSet(ForwardedRowMessage, frozen=True, tag="Shared"):
    """Keeper -> trainer: rows of others. A later number of the same keeper replaces an earlier one."""

    set_number: NonNegativeInt = field(name="number")
    rows: Ref


def plan_shared_sets(
    receiver_slots: Slots,
    sample_slots: Collection[int],
    may_move: RowPermissions,
    missing_classes_of: Callable[[int], bytes] = lambda slot: b"",
) -> dict[str, tuple[Slots, bytes]]:
    """Sets for these slots of the samples that the slots `sample_slots` gave: name -> (owners, the answer of `missing_classes_of` for its receivers). Each receiver gets
    rows of the owners that consent to it; those that get the same have one set."""
    groups: dict[tuple[frozenset[int], bytes], list[int]] = {}
    for receiver in receiver_slots:
        groups.setdefault((may_move.allowed_owners(receiver), missing_classes_of(receiver)), []).append(receiver)
    candidate_sets = [
        (receivers, [slot for slot in sample_slots if slot in allowed], missing_classes)
        for (allowed, missing_classes), receivers in groups.items()
    ]
    return {
        set_name(Slots.of(*receivers), Slots.of(*owners)): (Slots.of(*owners), missing_classes)
        for receivers, owners, missing_classes in candidate_sets
        if owners and not (len(owners) == 1 and owners == receivers)
    }


def set_name(receivers: Slots, owners: Slots) -> str:
    """Name of a set that the op `share_rows` makes for these receivers."""
    return f"{receivers.bits().hex()}.{owners.bits().hex()}"


def parse_set_name(name: str) -> tuple[Slots, Slots]:
    """The reverse of `set_name`."""
    receivers, _, owners = name.partition(".")
    return Slots.from_bits(bytes.fromhex(receivers)), Slots.from_bits(bytes.fromhex(owners))

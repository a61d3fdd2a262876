"""Messages between nodes that share rows and the task that keeps them."""

from __future__ import annotations

from collections.abc import Callable, Collection

from fog_common.runtime.delivery.consent_gate import MayMove
from fog_common.runtime.machine import PassedRows, Ref, RowMessage
from fog_common.wire.control.slots import Slots
from fog_common.wire.types import SlotNumber, Whole


class GivenRows(RowMessage, frozen=True, tag="Given"):
    """Trainer -> keeper: rows that others may train on. labels: how many rows of each class the slot has."""

    slot: SlotNumber
    rows: Ref
    labels: Ref


class SharedSet(PassedRows, frozen=True, tag="Shared"):
    """Keeper -> trainer: rows of others. A later number of the same keeper replaces an earlier one."""

    number: Whole
    rows: Ref


def sets_of(
    to: Slots, given: Collection[int], may_move: MayMove, lacking: Callable[[int], bytes] = lambda slot: b""
) -> dict[str, tuple[Slots, bytes]]:
    """Sets for these slots of the samples that the slots `given` gave: name -> (owners, the answer of `lacking` for its receivers). Each receiver gets
    rows of the owners that consent to it; those that get the same have one set."""
    groups: dict[tuple[frozenset[int], bytes], list[int]] = {}
    for receiver in to:
        groups.setdefault((may_move.owners(receiver), lacking(receiver)), []).append(receiver)
    found = [(receivers, [slot for slot in given if slot in allowed], lacks) for (allowed, lacks), receivers in groups.items()]
    return {
        set_name(Slots.of(*receivers), Slots.of(*owners)): (Slots.of(*owners), lacks)
        for receivers, owners, lacks in found
        if owners and not (len(owners) == 1 and owners == receivers)
    }


def set_name(receivers: Slots, owners: Slots) -> str:
    """Name of a set that the op `share_rows` makes for these receivers."""
    return f"{receivers.bits().hex()}.{owners.bits().hex()}"


def slots_of_set(name: str) -> tuple[Slots, Slots]:
    """The reverse of `set_name`."""
    receivers, _, owners = name.partition(".")
    return Slots.from_bits(bytes.fromhex(receivers)), Slots.from_bits(bytes.fromhex(owners))

"""Whose data is in the rounds of a job's history."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.control.slots import Slots
from fog_coordinator.state.jobs.history import RoundHistory, count_slot_occurrences


def history(*rounds: tuple[int, ...]) -> RoundHistory:
    found = RoundHistory("job")
    found.add(0.0, tuple(RoundRecord(number, 0.0, slots=Slots(slots).bits()) for number, slots in enumerate(rounds, 1)))
    return found


@given(st.sets(st.integers(0, 3000)))
def test_a_slot_bitmap_holds_exactly_its_slots(slots: set[int]):
    bits = Slots.of(*slots).bits()
    assert {slot for slot in range(3010) if Slots.in_bits(slot, bits)} == slots
    assert len(bits) <= max(slots, default=-1) // 8 + 1


@pytest.mark.parametrize(
    ("rounds", "silent"),
    [
        ([(0, 1), (0, 1), (0, 1)], {}),
        ([(0,), (0,), (0,)], {1: 3}),
        ([(0, 1), (0,), (0,)], {1: 2}),
        ([(0, 1), (0, 1), (0,), (0,)], {}),  # half of them
        ([(0,), (0,), (0,), (0, 1), (0,)], {}),  # a slow node that is there now and then
        ([(), (), ()], {}),  # a method that does not tell
        ([], {}),
    ],
)
def test_a_slot_is_silent_if_the_newer_half_of_all_rounds_lacks_it(
    rounds: list[tuple[int, ...]], silent: dict[int, int]
):
    assert history(*rounds).silent_slots([0, 1]) == silent


def test_a_slot_missing_from_repeated_rounds_becomes_silent():
    found = history((0, 1), (0, 1))
    found.add(1.0, tuple(RoundRecord(number, 1.0, slots=Slots((0,)).bits()) for number in (1, 2)))
    assert found.silent_slots([0, 1]) == {1: 2}


@given(st.lists(st.sets(st.integers(0, 40))), st.sets(st.integers(0, 30)))
def test_slot_occurrences_are_counted_over_bitmaps(sets: list[set[int]], slots: set[int]):
    assert count_slot_occurrences([Slots.of(*each).bits() for each in sets], slots) == {
        slot: sum(slot in each for each in sets) for slot in slots
    }

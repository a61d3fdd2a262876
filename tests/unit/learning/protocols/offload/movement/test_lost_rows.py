"""The server's memory of rows that lost trainers had from others."""

from __future__ import annotations

from fog_learning.protocols.offload.movement.lost_rows import LostTrainers
from fog_learning.protocols.offload.movement.messages import RowPortion


def test_a_server_that_fell_back_learns_of_an_era_and_still_knows_which_rows_counted():
    eras, portion = LostTrainers(), RowPortion(1, 6, 0)
    eras.record_update(2, 7, (portion,))
    assert eras.accepts_update(2, 1, 8), "the trainer was given up by the server that was lost"
    assert (
        eras.lost_by_slot[2].generation == 1
        and eras.lost_by_slot[2].has_used(portion)
        and not eras.lost_by_slot[2].has_used(RowPortion(1, 7, 0))
    )
    assert not eras.accepts_update(2, 0, 8)


def test_what_a_lost_trainer_had_is_told_until_all_others_know():
    eras, used = LostTrainers(), RowPortion(1, 6, 0)
    eras.record_update(1, 6, ())
    eras.record_update(2, 7, (used,))
    eras.mark_lost(2, 7)
    for number in range(8, 30):  # slot 1, the owner of the rows, is away
        eras.record_update(3, number, ())
        eras.close_round(number, (1, 2, 3))
    assert eras.lost_by_slot[2].has_used(used) and not eras.lost_by_slot[2].has_used(RowPortion(1, 7, 0))
    eras.record_update(1, 30, ())
    eras.close_round(30, (1, 2, 3))
    assert not eras.lost_by_slot[2].used_portions


def test_a_parcel_that_waited_long_for_the_turn_of_a_lost_trainer_goes_back():
    lost, used = LostTrainers(), RowPortion(1, 2, 0)
    lost.record_update(2, 3, (used,))
    lost.mark_lost(2, 30)
    assert lost.lost_by_slot[2].has_used(used) and not lost.lost_by_slot[2].has_used(RowPortion(1, 4, 0))

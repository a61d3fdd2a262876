"""The server's memory of rows that lost trainers had from others."""

from __future__ import annotations

from fog_learning.protocols.offload.movement.lost_rows import LostTrainers
from fog_learning.protocols.offload.movement.messages import RowPortion


def test_a_rolled_back_server_learns_a_new_generation_and_knows_which_rows_counted():
    lost, portion = LostTrainers(), RowPortion(1, 6, 0)
    lost.record_update(2, 7, (portion,))
    assert lost.accepts_update(2, 1, 8), "the trainer was given up by the server that was lost"
    assert (
        lost.lost_by_slot[2].generation == 1
        and lost.lost_by_slot[2].has_used(portion)
        and not lost.lost_by_slot[2].has_used(RowPortion(1, 7, 0))
    )
    assert not lost.accepts_update(2, 0, 8)


def test_rows_used_by_a_lost_trainer_are_announced_until_all_others_know():
    lost, used = LostTrainers(), RowPortion(1, 6, 0)
    lost.record_update(1, 6, ())
    lost.record_update(2, 7, (used,))
    lost.mark_lost(2, 7)
    for number in range(8, 30):  # slot 1, the owner of the rows, is away
        lost.record_update(3, number, ())
        lost.close_round(number, (1, 2, 3))
    assert lost.lost_by_slot[2].has_used(used) and not lost.lost_by_slot[2].has_used(RowPortion(1, 7, 0))
    lost.record_update(1, 30, ())
    lost.close_round(30, (1, 2, 3))
    assert not lost.lost_by_slot[2].used_portions


def test_rows_that_a_lost_trainer_never_used_do_not_count_as_used():
    lost, used = LostTrainers(), RowPortion(1, 2, 0)
    lost.record_update(2, 3, (used,))
    lost.mark_lost(2, 30)
    assert lost.lost_by_slot[2].has_used(used) and not lost.lost_by_slot[2].has_used(RowPortion(1, 4, 0))

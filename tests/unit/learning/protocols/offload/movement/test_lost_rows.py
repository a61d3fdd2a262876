"""The server's memory of rows that lost trainers had from others."""

from __future__ import annotations

from fog_learning.protocols.offload.movement.lost_rows import LostTrainers
from fog_learning.protocols.offload.movement.messages import Portion


def test_a_server_that_fell_back_learns_of_an_era_and_still_knows_which_rows_counted():
    eras, portion = LostTrainers(), Portion(1, 6, 0)
    eras.hear(2, 7, (portion,))
    assert eras.allows(2, 1, 8), "the trainer was given up by the server that was lost"
    assert eras.lost[2].era == 1 and eras.lost[2].has(portion) and not eras.lost[2].has(Portion(1, 7, 0))
    assert not eras.allows(2, 0, 8)


def test_what_a_lost_trainer_had_is_told_until_all_others_know():
    eras, used = LostTrainers(), Portion(1, 6, 0)
    eras.hear(1, 6, ())
    eras.hear(2, 7, (used,))
    eras.give_up(2, 7)
    for number in range(8, 30):  # slot 1, the owner of the rows, is away
        eras.hear(3, number, ())
        eras.close(number, (1, 2, 3))
    assert eras.lost[2].has(used) and not eras.lost[2].has(Portion(1, 7, 0))
    eras.hear(1, 30, ())
    eras.close(30, (1, 2, 3))
    assert not eras.lost[2].used


def test_a_parcel_that_waited_long_for_the_turn_of_a_lost_trainer_goes_back():
    lost, used = LostTrainers(), Portion(1, 2, 0)
    lost.hear(2, 3, (used,))
    lost.give_up(2, 30)
    assert lost.lost[2].has(used) and not lost.lost[2].has(Portion(1, 4, 0))

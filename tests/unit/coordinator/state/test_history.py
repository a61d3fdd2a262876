"""The coordinator's record of closed rounds."""

from __future__ import annotations

from fog_common.runtime.machine import RoundRecord
from fog_coordinator.state.effects import JournalRow
from fog_coordinator.state.jobs.history import RoundHistory
from support.running_jobs import trained_world


def test_rounds_that_a_root_closes_again_after_a_rewind_are_acknowledged_again():
    """The root repeats its rounds until the acknowledged number changes: with the highest one ever, it would repeat
    them for ever.
    """
    history = RoundHistory("j")
    history.add(1.0, tuple(RoundRecord(number, 1.0, updates=1) for number in range(1, 10)))
    assert (history.last_reported_round, history.newest_round) == (9, 9)
    history.add(2.0, tuple(RoundRecord(number, 2.0, updates=2) for number in range(4, 7)))
    assert (history.last_reported_round, history.newest_round) == (6, 9)
    assert [item.record.updates for item in history.rounds_after(0)] == [1, 1, 1, 2, 2, 2, 1, 1, 1]


def test_rounds_that_the_root_has_lost_leave_the_history_and_the_journal():
    history = RoundHistory("j")
    history.add(1.0, (RoundRecord(1, 1.0, numbers={"loss": 1.0}), RoundRecord(2, 2.0, numbers={"accuracy": 0.5})))
    assert history.truncate_after(1) == [JournalRow("rounds", ("j", 2), None)]
    assert (list(history.rounds), history.newest_round, history.last_reported_round, history.metric_names) == (
        [1],
        1,
        1,
        {"loss"},
    )


def test_resuming_from_an_older_checkpoint_drops_later_rounds_and_is_logged():
    world = trained_world(rounds=6)
    node = world.nodes["cloud-1"]
    node.disk["digits"]["server"] = [2]
    node.restart_worker(world.now, "digits")
    world.run(3.0)
    assert [record["round"] for record in world.status()["history"]] == [1, 2]
    assert "server resumes after round 2: no later checkpoint is available, so it repeats rounds 3 to 6" in [
        line.text for line in world.core.job_table["digits"].log.lines
    ]
    world.kill_core()
    world.start_core()
    assert list(world.core.job_table["digits"].history.rounds) == [1, 2]

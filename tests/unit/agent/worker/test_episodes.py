"""How bad answers become episodes, and which answer describes them."""

import pytest

from fog_agent.worker.alarms.causes import TypicalCauses
from fog_agent.worker.alarms.episodes import Episodes, Finding
from fog_common.wire.data.baselines import LearnedMachine
from fog_common.wire.serving.alarms import MachineId


def alarm(episodes, at, cause="flow"):
    finding = Finding(True, 5.0, (cause,))
    return episodes.on_answer(at, "anomaly", finding, finding, False, 10.0).live


@pytest.fixture
def episodes():
    return Episodes("m", MachineId("pump"))


@pytest.mark.parametrize(
    ("at", "cause", "is_closed", "recurs"),
    [(300, "flow", False, True), (400, "flow", False, False), (300, "heat", False, False), (300, "flow", True, False)],
)
def test_an_open_episode_recurs_if_its_cause_returns_soon(episodes, at, cause, is_closed, recurs):
    first = alarm(episodes, 1)
    episodes.end(20)
    episodes.closed = [first.episode.key] * is_closed
    assert (alarm(episodes, at, cause) is first) == recurs
    assert (first.phase, first.episode.count) == (("ongoing", 2) if recurs else ("ended", 1))


@pytest.mark.parametrize(("at", "phase"), [(100, "ongoing"), (1000, "ended")])
def test_an_episode_outlasts_only_a_short_interruption(episodes, at, phase):
    first = alarm(episodes, 1)
    episodes.interrupt(20)
    assert first.phase == "interrupted" and first.episode.ended_at is None
    episodes.on_answer(at, "anomaly", Finding(True, 5.0, ("flow",)), None, False, 10.0)
    assert first.phase == phase


@pytest.mark.parametrize("is_lasting", [False, True])
def test_a_refit_ends_an_episode_of_its_period_unless_the_change_lasts(episodes, is_lasting):
    episodes.on_model(0, 1, LearnedMachine("a"), "p")
    live = alarm(episodes, 1)
    refitted = LearnedMachine("a", learned_count=80, lasting=live.episode.key * is_lasting)
    assert episodes.on_model(2, 2, refitted, "p") != is_lasting
    assert (alarm(episodes, 3) is live) == is_lasting


@pytest.mark.parametrize("settled", [4, 5000])
def test_a_step_is_described_by_the_level_that_it_reaches(settled):
    causes = TypicalCauses()
    for ratio, value in [(90, 96), (300, 102), (400, 108), (300, 114), *[(200, 120)] * settled]:
        cause = {"quantity": "flow", "measure": "level", "window": "short", "value": value, "usual": 90}
        causes.add(ratio, [cause], is_peak=ratio == 400)
    assert causes.choose()[0]["value"] == 120

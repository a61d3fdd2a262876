"""The history of a machine shows a change or a silence when it happened, and its photos have their true shape."""

import math
from io import BytesIO

import numpy as np
import pytest
from PIL import Image

from fog_agent.daemon.alarm_sender import AlarmSender
from fog_agent.shared.alarm_clock import AlarmClock
from fog_agent.worker.alarms.traces import MAX_POINTS_PER_STEP, Trace, curves
from fog_agent.worker.labelling.examples import small_jpeg
from fog_common.wire.serving.alarms import MachineId, MachineReport, WatchReport


def trace_of(flow, score=lambda at: 0.3, times=range(600), step_s=60.0):
    trace = Trace(("flow",), step_s)
    for at in times:
        trace.add(at, np.float32([score(at), 1, flow(at), -flow(at)]), keeps_jumps=True)
    return trace


@pytest.mark.parametrize("step_at", [61, 250, 299, 300])
@pytest.mark.parametrize("level", [120, 65])
def test_a_step_without_an_alarm_begins_when_it_happened(level, step_at):
    shown = curves([trace_of(lambda at: (90 if at < step_at else level) + math.sin(at))], [], float)
    (flow,) = shown.quantities
    changed = [at for at, low, high in zip(shown.times, flow.low, flow.high, strict=True) if low < 88 or high > 92]
    assert step_at - 3 <= changed[0] <= step_at  # the whole curve has 240 points


def test_a_score_is_over_the_threshold_only_while_it_was():
    trace = trace_of(lambda at: 90, lambda at: 9 if 250 <= at < 275 else 0.3)
    shown = curves([trace], [], float)
    first = shown.scores.index(9)
    assert shown.times[first : first + 2] == (250, 275) and shown.scores.count(9) == 1


def test_a_steady_or_drifting_machine_takes_a_point_for_each_step_and_a_wavering_one_only_a_few():
    assert len(trace_of(lambda at: 90 + math.sin(at)).times) == len(trace_of(lambda at: at / 7).times) == 10
    assert len(trace_of(lambda at: 90, lambda at: 2 * (at % 2)).times) <= 10 * MAX_POINTS_PER_STEP


def test_a_short_silence_shows_among_fine_points_although_older_ones_are_coarse():
    coarse = trace_of(lambda at: 90, times=range(300))
    fine = trace_of(lambda at: 90, times=[*range(300, 340), *range(380, 420)], step_s=1.0)
    shown = curves([coarse, fine], [], float)
    assert shown.scores.count(None) == 1 and 338 < shown.times[shown.scores.index(None)] < 345


def test_the_last_answer_of_a_silent_machine_is_reported_by_the_fleets_clock():
    sender = AlarmSender("node-1", AlarmClock(offsets=((0.0, 5000.0),)), [], 0)
    silent, live = MachineReport(MachineId("a"), "unwatched", answered_at=70.0), MachineReport(MachineId("b"), "normal")
    sender.on_update(100, WatchReport("s", 1, "", "", (silent, live)), [])
    (worker,) = sender.take_report(100).workers
    assert [machine.answered_at for machine in worker.machines] == [5070, None]


@pytest.mark.parametrize(("aspect", "size"), [(None, (64, 64)), (16 / 9, (64, 36)), (0.5, (32, 64)), (1e3, (64, 1))])
def test_a_photo_that_was_squeezed_for_the_model_gets_its_shape_back(aspect, size):
    assert Image.open(BytesIO(small_jpeg(64, 64, bytes(64 * 64 * 3), aspect))).size == size

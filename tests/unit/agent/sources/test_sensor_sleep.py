"""A sensor that sleeps until an input is due gives the inputs that polling would, and no later."""

from __future__ import annotations

from math import inf
from random import Random

import pytest

from fog_agent.sources.sensor.messages import Message
from fog_agent.sources.sensor.state import MAX_WAIT_S
from fog_common.wire.data.windows import Windowing
from support.sensors import START, FakeSensor, signature_of

MODELS = {
    "rows": signature_of("flow", "heat"),
    "even windows": signature_of("flow", "heat", windows=Windowing(3, 2)),
    "resampled windows": signature_of("flow", "heat", windows=Windowing(5, 3, "time", period=1.0, resampled=True)),
}


class SleepingSensor(FakeSensor):
    wakeups = 0

    def wait(self, seconds):
        end = self.now + seconds
        while (due_at := self.state.due_at + 0.001) < end:
            self.now = max(self.now, due_at)
            self.wakeups += 1
            self.state.advance(self.now, self.now + self.offset)
            self._take()
        self.now = end


@pytest.mark.parametrize("keys", [{}, {"time": "at"}])
@pytest.mark.parametrize("model", MODELS)
def test_sleeping_gives_the_same_inputs_as_polling(model, keys):
    polled, sleeping = (kind(MODELS[model], "p/{machine}", **keys) for kind in (FakeSensor, SleepingSensor))
    rng = Random(1)
    for number in range(150):
        pause_s, topic = rng.choice((0.13, 0.7, 1.0, 4.3)), rng.choice(("p/a", "p/b"))
        values = {name: rng.random() for name in rng.sample(("flow", "heat"), rng.choice((1, 2, 2)))}
        for sensor in (polled, sleeping):
            sensor.wait(pause_s)
        assert len(sleeping.examples) >= len(polled.examples) - 1, number
        for sensor in (polled, sleeping):
            sensor.send(topic, values | {"at": round(sleeping.now + sleeping.offset, 3)})
    for sensor in (polled, sleeping):
        sensor.wait(3000)

    def inputs(sensor):
        return sorted((each.details["machine"], round(each.time, 3), each.inputs[0].data) for each in sensor.examples)

    assert len(polled.examples) > 10
    assert inputs(sleeping) == inputs(polled)
    assert sleeping.wakeups <= len(sleeping.examples) + 150
    assert sleeping.state.due_at == inf, "a silent sensor has nothing to wake for"


@pytest.mark.parametrize(("limit", "dropped"), [(10, 0), (1, 3)])
def test_inputs_that_waited_for_a_stalled_model_are_dropped_only_if_it_stays_behind(limit, dropped):
    state = FakeSensor(signature_of("flow")).state
    for second in range(5):
        state.receive(Message("p/flow", b"1", False, second, START + second))
    taken = [len(state.take_examples(now, limit)) for now in (60, 61 + MAX_WAIT_S)]
    assert (sum(taken), state.dropped) == (5 - dropped, dropped)

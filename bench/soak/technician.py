"""The person in a soak run who has the hall watched, and gives each of its alarms the verdict that is true."""

from __future__ import annotations

import tempfile
import time
from typing import Any, Final

from bench.links.fleet import START_TIMEOUT_S
from bench.soak.fleet import GATE_MODEL, LINKS, PUMPS_MODEL, SoakFleet
from bench.soak.hall import ALARM_SCENE, LEARN_S, SCENE_S, Hall
from bench.soak.records import Answered, Listed, Recorder, Taught
from fog_common.wire.api.alarms import MAX_LISTED_ALARMS, Alarm, Verdict
from fog_common.wire.serving.verdicts import alarm_of
from fog_coordinator.serving.rollout_splice import baselines_in

PATIENCE_S: Final = 180.0
"""A false alarm that goes on is answered after this time. A fault is left open until it has ended."""
AFTERMATH_S: Final = 30.0
"""For this long after a fault, the model's windows still hold it."""
GATE_JOB: Final[dict[str, Any]] = {
    "method": {"name": "fedavg"},
    "model": {"name": "ridge", "classes": len(SCENE_S), "input_shape": [3, 8, 8]},
    "data": {"name": GATE_MODEL, "local": True, "image": {"size": 8}},
    "nodes": {"select": {"names": list(LINKS)}},
}


class Technician:
    """It shares the operator's connection, so only one of the two may be called at a time."""

    def __init__(self, fleet: SoakFleet, hall: Hall, recorder: Recorder) -> None:
        self._api = fleet.api
        self._hall = hall
        self._recorder = recorder
        self._unconfirmed: dict[int, Verdict] = {}
        self.answers = True

    def set_up(self) -> None:
        api = self._api
        api.submit(GATE_JOB, name=GATE_MODEL).wait(timeout=START_TIMEOUT_S)
        api.serve(GATE_MODEL, sources=GATE_MODEL, events="plant", hold=2, alarm=ALARM_SCENE, timeout=START_TIMEOUT_S)
        api.watch(PUMPS_MODEL, events="plant", learn=LEARN_S, timeout=START_TIMEOUT_S)
        self._hall.learns_until = time.time() + LEARN_S

    def step(self) -> None:
        """Answer the alarms that are due. After a FogError, the next call gives the same verdicts again."""
        for alarm in self._alarms() if self.answers else ():
            if alarm.open and (verdict := self._true_verdict(alarm)):
                self._unconfirmed.setdefault(alarm.number, verdict)
        for number, verdict in list(self._unconfirmed.items()):
            # After a takeover the tests of a machine's faults are on the other node, so a person must force it.
            self._api.alarms.close(number, verdict, force=verdict == "normal")
            self._recorder.add(Answered(time.time(), number, verdict))
            del self._unconfirmed[number]

    def is_waiting(self) -> bool:
        """Whether a verdict has yet to take effect."""
        return bool(self._unconfirmed) or any(alarm.effect == "pending" for alarm in self._alarms())

    def record_outcome(self) -> None:
        """Record the coordinator's list of alarms, and the verdicts that the served model holds."""
        for alarm in self._alarms():
            self._recorder.add(Listed(time.time(), alarm))
        served = f"{PUMPS_MODEL}:{self._api.watches()[PUMPS_MODEL].version}"
        with tempfile.TemporaryDirectory() as folder:
            (file,) = self._api.models.pull(served, folder)
            baselines = baselines_in(self._api.models.show(served), file.read_bytes())
        for machine in baselines.machines:
            for outcome in machine.teaching.outcomes:
                self._recorder.add(Taught(time.time(), alarm_of(outcome.key), outcome.effect))

    def _alarms(self) -> list[Alarm]:
        alarms: list[Alarm] = []
        while page := self._api.alarms.list("all", limit=MAX_LISTED_ALARMS, offset=len(alarms)):
            alarms += page
            if len(page) < MAX_LISTED_ALARMS:
                break
        return [each for each in alarms if each.model in (PUMPS_MODEL, GATE_MODEL) and each.kind != "unwatched"]

    def _true_verdict(self, alarm: Alarm) -> Verdict | None:
        now = time.time()
        pump = self._hall.pumps.get(alarm.machine.rpartition("/")[2])
        is_fault = pump is None or pump.was_faulty(alarm.started_at - AFTERMATH_S, alarm.ended_at or now)
        has_ended = alarm.ended_at is not None and now > alarm.ended_at + AFTERMATH_S
        if alarm.provisional or not (has_ended or (not is_fault and now > alarm.started_at + PATIENCE_S)):
            return None
        return "expected" if pump is None else "fault" if is_fault else "normal"

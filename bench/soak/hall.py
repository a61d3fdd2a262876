"""The machines that both nodes can watch: pumps that replay real recordings with their faults, and an RTSP camera."""

from __future__ import annotations

import time
from itertools import chain, cycle, islice
from pathlib import Path
from typing import Any, Final

import numpy as np
from msgspec import json
from numpy.typing import NDArray
from PIL import Image

from bench.small_node import inputs
from bench.soak.fleet import GATE_MODEL, LAN_ADDRESS, PLANT_PORT, PUMPS_MODEL, PUMPS_TOPIC
from bench.sources.camera_stand_in import StandInCamera, write_clip
from fog_common.bus.base import BrokerConfig
from fog_common.bus.mqtt import MqttBus

PUMPS: Final = 12
HEALTHY_ROWS: Final = 400
"""A pump replays only these until its turn has come, so that no fault falls into its learning period."""
LEARN_S: Final = 420.0
TURN_S: Final = 60.0
USUAL_SCENE, ALARM_SCENE = "cars", "bottles"
SCENE_S: Final = {USUAL_SCENE: 330, ALARM_SCENE: 90}
FRAME_SIZE: Final = (320, 180)
FPS: Final = 5


class Pump:
    """Replays a run forwards and backwards, so that there is no jump at its ends."""

    def __init__(self, rows: inputs.Rows, is_faulty: list[bool]) -> None:
        self._rows, self._is_faulty = rows, is_faulty
        self._position, self._direction = 0, 1
        self._faulty_times: list[float] = []

    def next_reading(self, may_fail: bool) -> dict[str, float]:
        if not 0 <= self._position + self._direction < (len(self._rows) if may_fail else HEALTHY_ROWS):
            self._direction *= -1
        self._position += self._direction
        if self._is_faulty[self._position]:
            self._faulty_times.append(time.time())
        return self._rows[self._position]

    def was_faulty(self, start: float, end: float) -> bool:
        return any(start <= at <= end for at in self._faulty_times)


class Hall:
    """Streams the camera's clip, and writes the photos that its model is trained on. `sources` are for agent.yaml."""

    def __init__(self, folder: Path, mediamtx: str) -> None:
        self.pumps = {f"pump-{number}": Pump(*run) for number, run in enumerate(inputs.whole_runs(PUMPS))}
        self.machines = (*self.pumps, GATE_MODEL)
        self.photos = folder / "photos"
        self.learns_until = float("inf")
        scenes = {USUAL_SCENE: _small_frames(inputs.BUSY_CLIP), ALARM_SCENE: _small_frames(inputs.OTHER_CLIP)}
        for scene, frames in scenes.items():
            (self.photos / scene).mkdir(parents=True)
            for number, frame in enumerate(frames[::3]):
                Image.fromarray(frame).save(self.photos / scene / f"{number}.jpg")
        story = chain.from_iterable(islice(cycle(frames), SCENE_S[scene] * FPS) for scene, frames in scenes.items())
        clip = write_clip(folder / "gate.mp4", story, fps=FPS, quality=27)
        camera = StandInCamera(mediamtx, folder / "camera", clip, LAN_ADDRESS)
        camera.start()
        self.sources: dict[str, Any] = {
            PUMPS_MODEL: {"mqtt": {"broker": "hall", "topic": PUMPS_TOPIC}},
            GATE_MODEL: camera.source | {"machine": GATE_MODEL, "rate": 2},
        }
        self._bus = MqttBus(BrokerConfig(LAN_ADDRESS, PLANT_PORT, insecure=True), "pumps", lambda event: None)
        self._bus.start()

    def send_readings(self) -> float:
        """Publish a reading of each pump, and return the pause until the next second."""
        for turn, (name, pump) in enumerate(self.pumps.items()):
            reading = pump.next_reading(may_fail=time.time() > self.learns_until + turn * TURN_S)
            self._bus.publish(PUMPS_TOPIC.format(machine=name), json.encode(reading))
        return 1 - time.time() % 1


def _small_frames(clip: str) -> list[NDArray[Any]]:
    return [np.asarray(Image.fromarray(frame).resize(FRAME_SIZE)) for frame in islice(inputs.frames_of(clip), 300)]

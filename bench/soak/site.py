"""What stands beside a node: a camera that drops photos into a folder, a sensor, and a person who labels the photos."""

from __future__ import annotations

import ctypes
import math
import os
import time
from collections import deque
from pathlib import Path
from typing import Final

import numpy as np
from msgspec import json
from PIL import Image

from bench.soak.fleet import CAMERA_HTTP_PORT, PHOTO_MODEL, PLANT_PORT, SENSOR_TOPIC
from bench.soak.records import Input, Recorder
from fog_common.bus.base import BrokerConfig
from fog_common.bus.mqtt import MqttBus
from foglearn.demo.retraining_loop import post_json

CLASSES: Final = ("bad", "good")
PHOTO_SIZE: Final = 8
PRODUCT_S: Final = 300.0
"""The parts get another look this often, so that the loop always has something to learn."""
KEPT_PHOTOS: Final = 300
"""The camera deletes its older photos."""
WINDOW_STEP_S: Final = 2
READING_PAUSES_S: Final = (0.2, 2.0)
LABEL_AFTER_S: Final = 5.0
"""The time that the node gets to store an example before its label comes."""
_CLONE_NEWNET: Final = 0x40000000


class Site:
    """Writes a node's data sets into `folder`, and then makes its inputs one at a time.

    `send_reading` and `send_labels` must be called by threads that have called `enter_network`.
    """

    def __init__(self, node: str, folder: Path, seed: int, recorder: Recorder) -> None:
        self.node = node
        self._folder = folder
        self._seed = seed
        self._recorder = recorder
        self._photo_rng, self._sensor_rng = np.random.default_rng([seed, *node.encode()]).spawn(2)
        self._photo_count = 0
        self._photos: deque[Path] = deque()
        self._first_photo_at: float | None = None
        self._sensor: MqttBus | None = None
        self._last_reading_at = 0.0
        self._unlabelled: deque[tuple[float, dict[str, str]]] = deque()
        self.is_recording = False
        """Whether the sensor's windows count as inputs. It runs earlier, to fill the first window."""
        (folder / "camera").mkdir(parents=True)
        self._write_data_sets()

    def enter_network(self) -> None:
        """Move the calling thread, and those that it starts, into the node's network namespace."""
        with Path("/run/netns", self.node).open() as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), _CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

    def take_photo(self) -> None:
        now = time.time()
        self._first_photo_at = self._first_photo_at or now
        product = 1 + int((now - self._first_photo_at) / PRODUCT_S)
        class_name = CLASSES[self._photo_rng.integers(len(CLASSES))]
        path = self._folder / "camera" / f"{class_name}-{self._photo_count}.png"
        self._photo_count += 1
        self._photo(product, class_name).save(path)
        self._recorder.add(Input(time.time(), self.node, "camera", path.name))
        self._photos.append(path)
        if len(self._photos) > KEPT_PHOTOS:
            self._photos.popleft().unlink()

    def send_reading(self) -> float:
        """Publish a reading, record the windows that it completes, and return the pause until the next one."""
        if self._sensor is None:
            self._sensor = MqttBus(BrokerConfig(port=PLANT_PORT), "sensor", lambda event: None)
            self._sensor.start()
        now = time.time()
        self._sensor.publish(SENSOR_TOPIC, json.encode(self._reading(now)), qos=1)
        if self.is_recording:
            for step in range(math.ceil(self._last_reading_at / WINDOW_STEP_S), math.ceil(now / WINDOW_STEP_S)):
                window_end = step * WINDOW_STEP_S
                self._recorder.add(Input(window_end, self.node, "sensor", str(window_end)))
        self._last_reading_at = now
        return float(self._sensor_rng.uniform(*READING_PAUSES_S))

    def ask_for_label(self, event_id: str, file: str) -> None:
        self._unlabelled.append((time.time(), {"id": event_id, "label": file.partition("-")[0]}))

    def send_labels(self) -> None:
        """Label the events that have arrived. If the node does not answer, raise OSError and keep them for later."""
        due = [label for at, label in self._unlabelled.copy() if at < time.time() - LABEL_AFTER_S][:500]
        if due:
            post_json(f"http://127.0.0.1:{CAMERA_HTTP_PORT}/v2/models/{PHOTO_MODEL}/feedback", due)
        for _ in due:
            self._unlabelled.popleft()

    def _photo(self, product: int, class_name: str) -> Image.Image:
        """Return noise with one of the product's two patterns, which is inverted on a bad part."""
        shape = (PHOTO_SIZE, PHOTO_SIZE, 3)
        pattern = np.random.default_rng([self._seed, product, int(self._photo_rng.integers(2))]).choice(
            (-20, 20), shape
        )
        pixels = self._photo_rng.normal(128, 30, shape) + (pattern if class_name == "good" else -pattern)
        return Image.fromarray(pixels.clip(0, 255).astype(np.uint8))

    def _reading(self, at: float) -> dict[str, float]:
        flow, pressure = self._sensor_rng.normal((12 + math.sin(at / 10), 3), 0.1).tolist()
        return {"time": at, "flow": flow, "pressure": pressure}

    def _write_data_sets(self) -> None:
        for class_name in CLASSES:
            (self._folder / "photos" / class_name).mkdir(parents=True)
            for index in range(150):
                self._photo(0, class_name).save(self._folder / "photos" / class_name / f"{index}.png")
        times = time.time() - 86_400 + self._sensor_rng.uniform(*READING_PAUSES_S, 2000).cumsum()
        rows = [",".join(f"{value:.3f}" for value in self._reading(at).values()) for at in times]
        (self._folder / "readings.csv").write_text("\n".join(["time,flow,pressure", *rows, ""]))

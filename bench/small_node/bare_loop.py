"""The reference for sensor models: paho and ONNX Runtime in one loop, with nothing of foglearn.

    python bench/small_node/bare_loop.py PORT TOPIC MODEL.onnx [TOPIC MODEL.onnx ...]

Each model sees the windows that it was trained on, at the same step as on a node. The loop publishes what a node's
status would: each change, and the present answer every ten seconds. That message also counts the answers.
"""

from __future__ import annotations

import json
import sys
import time
from collections import deque

import numpy as np
import onnxruntime
import paho.mqtt.client as paho

STATUS_INTERVAL_S = 10.0


class Machine:
    def __init__(self, model: str) -> None:
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads, options.log_severity_level = 1, 3
        self._session = onnxruntime.InferenceSession(model, options, ["CPUExecutionProvider"])
        metadata = self._session.get_modelmeta().custom_metadata_map
        windows = json.loads(metadata["windows"])
        self._quantities, self._step = json.loads(metadata["features"]), windows["step"]
        self._rows: deque[list[float]] = deque(maxlen=windows["length"])
        self._readings = self._answers = 0
        self._anomaly, self._status_due_at = False, 0.0

    def on_message(self, client: paho.Client, userdata: None, message: paho.MQTTMessage) -> None:
        reading = json.loads(message.payload)
        self._rows.append([reading[name] for name in self._quantities])
        self._readings += 1
        if self._readings % self._step or len(self._rows) != self._rows.maxlen:
            return
        score, anomaly = self._session.run(["score", "anomaly"], {"input": np.array([self._rows]).swapaxes(1, 2)})
        self._answers += 1
        if anomaly[0] != self._anomaly or time.monotonic() >= self._status_due_at:
            self._anomaly, self._status_due_at = bool(anomaly[0]), time.monotonic() + STATUS_INTERVAL_S
            status = {"anomaly": self._anomaly, "score": score[0], "answers": self._answers}
            client.publish(f"bare/{message.topic}", json.dumps(status), qos=1)


def main() -> None:
    client = paho.Client(paho.CallbackAPIVersion.VERSION2)
    client.connect("127.0.0.1", int(sys.argv[1]))
    for topic, model in zip(sys.argv[2::2], sys.argv[3::2], strict=True):
        client.message_callback_add(topic, Machine(model).on_message)
        client.subscribe(topic)
    client.loop_forever()


if __name__ == "__main__":
    main()

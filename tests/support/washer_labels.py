"""Plays the person in the photo tutorial, who labels drawn washers through the server that `fogctl label` has started."""

import base64
import io
import json
import re
import time
import urllib.request

import numpy as np
from PIL import Image

POLL_S = 1.0
"""The pause after an empty page. Without it, the requests take CPU time from the retraining."""


def class_of(jpeg: bytes) -> str:
    """Return the class of a washer of the new supplier, by its colours: a good one has a blue line."""
    red, _, blue = np.asarray(Image.open(io.BytesIO(jpeg)).convert("RGB"), dtype=int).transpose(2, 0, 1)
    if (blue - red > 40).sum() > 10:
        return "good"
    return "rusty" if (red - blue > 40).sum() > 10 else "cracked"


class WasherLabeller:
    def __init__(self, link: str) -> None:
        self._address, code = re.match(r"(http://[^/]+)/.*code=([\w-]+)", link).groups()
        self._token = ""
        self._token = self._post("login", code=code)["token"]
        self.labelled = 0
        self.wrong_guesses = 0

    def label_a_page(self) -> dict:
        """Label the examples that the page would show now, and return the state of the loop."""
        listed = self._post("examples.list", model="washers")
        labels = []
        for example in listed["examples"]:
            labels.append({"key": example["key"], "label": class_of(base64.b64decode(example["jpeg"]))})
            self.wrong_guesses += labels[-1]["label"] != example["guess"]
        if labels:
            assert self._post("examples.label", model="washers", node="agent-1", labels=labels) == {"problems": {}}
        else:
            time.sleep(POLL_S)
        self.labelled += len(labels)
        return listed["loop"]

    def _post(self, operation: str, **arguments) -> dict:
        headers = {"Authorization": f"Bearer {self._token}"}
        request = urllib.request.Request(f"{self._address}/api/v1/{operation}", json.dumps(arguments).encode(), headers)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=120) as response:
            return json.load(response)["data"]

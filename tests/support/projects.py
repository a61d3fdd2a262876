"""Writes a small user's project, for tests of sending a project's code to the nodes.

It has two modules and a JSON file. Its Learner (the user's training code) needs only numpy.
"""

from __future__ import annotations

from pathlib import Path

JOB = """\
name: line
method: {name: fedavg}
learner: {import: "train:Line", metrics: {error: min}}
train: {rounds: 3}
evaluation: {where: federated}
"""
TRAIN = """\
import json
from pathlib import Path

import numpy as np

import foglearn
from parts.steps import towards


class Line(foglearn.Learner):
    def __init__(self, context, base=""):
        self.goal = json.loads((Path(__file__).parent / "goal.json").read_text())
        if base:
            self.goal = float(np.frombuffer(context.weights(base).read_bytes()[-4:], "f4")[0])

    def num_examples(self):
        return 10

    def initial_weights(self):
        return {"w": np.zeros(2, "f4")}

    def train(self, weights, round):
        return {"w": towards(weights["w"], self.goal)}, {"loss": 1.0}

    def evaluate(self, weights):
        return 10, {"error": float(self.goal - weights["w"][0])}
"""
FILES = {
    "train.py": TRAIN,
    "parts/__init__.py": "",
    "parts/steps.py": "def towards(w, goal):\n    return (w + goal) / 2\n",
    "goal.json": "8.0",
}
"""The project's files by path.

Each round halves the distance to the goal, so after three rounds the error is an eighth of the goal. If the job names a
file of pretrained weights as `base`, the goal is the last number in that file.
"""


def write_project(folder: Path, more: dict[str, str] | None = None) -> Path:
    """Write the project, with `more` as added or replaced files, and return the path of its job file."""
    for name, text in {**FILES, "job.yaml": JOB, **(more or {})}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder / "job.yaml"

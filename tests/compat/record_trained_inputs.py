"""Records two results for `test_trained_inputs.py`. Run it with the code of commit 27c798016."""

import json
import os
import tempfile
from pathlib import Path

import numpy as np
import torch
from PIL import Image

import foglearn

TARGET = Path(__file__).parent / "results" / "27c798016"

if __name__ == "__main__":
    rng = np.random.default_rng(0)
    TARGET.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as name:
        os.environ["FOGLEARN_DATA"] = name
        for number in range(40):
            (folder := Path(name, "photos", ["dark", "light"][number % 2])).mkdir(parents=True, exist_ok=True)
            Image.fromarray(rng.integers(0, 100 + 150 * (number % 2), (4, 12), np.uint8)).save(folder / f"{number}.png")
        Path(name, "table").mkdir()
        rows = "".join(f"{b},{a},{'up' if b > a else 'down'}\n" for b, a in rng.normal(size=(100, 2)))
        Path(name, "table", "all.csv").write_text(f"b,a,label\n{rows}")
        for data in ({"name": "photos", "image": {"size": 4}}, {"name": "table"}):
            job = {"name": data["name"], "method": {"name": "fedavg"}, "model": {"name": "ridge"}, "data": data}
            saved = foglearn.simulate(job, 1).result().save(Path(name, "out"))
            (TARGET / saved.name).write_bytes(saved.read_bytes())
    Image.fromarray(np.tile(np.repeat(np.uint8([255, 40, 255]), 4), (4, 1))).save(TARGET / "photos.png")
    (TARGET / "table.json").write_text("[[1.0, -1.0]]")
    questions = {"photos": [TARGET / "photos.png"], "table": torch.tensor([[1.0, -1.0]])}
    scores = {
        name: foglearn.load(TARGET / f"{name}.safetensors")(rows).softmax(1)[0].tolist()
        for name, rows in questions.items()
    }
    (TARGET / "answers.json").write_text(json.dumps(scores))

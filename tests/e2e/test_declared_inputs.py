"""Learners that declare a sound or an image, from training to the answers to files."""

from __future__ import annotations

import json
import shutil

import numpy as np
import pytest
from PIL import Image

import foglearn
from support import media_learners
from support.example_projects import fleet_with_client, fogctl
from support.pretrained import post, serve_model
from support.wav import tone, wav


@pytest.mark.slow
def test_learners_answer_wav_and_png_files(tmp_path, capsys):
    (project := tmp_path / "project").mkdir()
    shutil.copy(media_learners.__file__, project / "declaring.py")
    (high := tmp_path / "high.wav").write_bytes(wav(np.stack([tone(1500, 44_100, 0.05)] * 2, 1), 44_100, 24))
    (low := tmp_path / "low.wav").write_bytes(wav(tone(400, 16_000, 0.05), 16_000))
    (photos := tmp_path / "photos").mkdir()
    for count in range(3):
        Image.fromarray(np.diag(np.uint8(255) * (np.arange(4) < count))).resize((40, 40), Image.NEAREST).save(
            photos / f"{count}.png"
        )
    with fleet_with_client(tmp_path / "fleet", forked=True), foglearn.connect() as api:
        for name, factory in (("tones", "tones"), ("spots", "Finder")):
            job = {
                "name": name,
                "method": {"name": "fedavg"},
                "learner": {"import": f"declaring:{factory}"},
                "train": {"rounds": 2},
            }
            (project / "job.yaml").write_text(json.dumps(job | {"evaluation": {"where": "none"}}))
            fogctl(capsys, "submit", project / "job.yaml", "--wait")
        assert post(serve_model(capsys, "tones"), high.read_bytes())[1]["outputs"][1]["data"] == ["high"]
        answer = api.infer("tones", [low, high])
        assert answer.labels == ["low", "high"]

        result = fogctl(capsys, "job", "result", "tones", "--out", tmp_path)["weights"]
        assert np.allclose(foglearn.load(result, project=project)([low, high]).detach(), answer.output, atol=1e-3)
        assert fogctl(capsys, "predict", result, high, "--project", project)["answers"][0]["answer"] == "high"

        serve_model(capsys, "spots")
        assert fogctl(capsys, "infer", "spots", photos)["outputs"] == {
            "places": [[], [[0, 0]], [[0, 0], [1, 1]]],
            "scores": [[], [1], [1, 1]],
        }

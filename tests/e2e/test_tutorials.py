"""A reader types the README's and the tutorials' commands against the demo's fleet. tests/packages types those for real
machines.
"""

from __future__ import annotations

import json

import pytest

from support.pages import DOCS, blocks
from support.paths import ROOT
from support.tutorials import DEMO, TutorialReader, reader

__all__ = ["reader"]


def assert_a_seven(answer: str) -> None:
    body = json.loads(answer)
    assert body["model_version"] == "1" and body["outputs"][-1]["data"] == ["7"], body


def test_the_readme_leads_to_an_answer(reader: TutorialReader):
    reader.follow(*(block for block in blocks(ROOT / "README.md") if block.text.startswith(DEMO)))
    assert_a_seven(reader.output("curl"))
    for url in reader.urls[1:]:
        assert_a_seven(reader.run(f"curl {url}/v2/models/digits/infer -d @examples/seven.json"))
    suggested = reader.output("fogctl serve").splitlines()[-1]
    assert json.loads(reader.run(suggested))["outputs"][0]["shape"] == [1, 10]


@pytest.mark.slow
def test_the_tutorials_lead_from_a_first_job_to_a_served_custom_model(reader: TutorialReader):
    for name in ("first-job", "own-code", "serve-a-model"):
        reader.follow(*blocks(DOCS / "tutorials" / f"{name}.md"))
    assert "finished after 10 of 10 rounds" in reader.output("fogctl submit first.yaml --wait")
    assert "compression.up" in reader.output("fogctl job compare")
    assert "macro_f1" in reader.output("fogctl submit examples/photos/job.yaml")
    assert_a_seven(reader.output("curl"))
    assert "triangle" in reader.output("fogctl infer photos")
    assert "digits:2 answers on 4 nodes" in reader.output("fogctl rollout digits:2")
    assert "digits:1 answers on 4 nodes" in reader.output("fogctl rollout digits --rollback")

    reader.follow(*(block for block in blocks(ROOT / "README.md") if block.text.startswith("fogctl new")))
    reader.open_a_new_terminal()
    reader.follow(
        *(block for block in blocks(DOCS / "tutorials/real-machines.md") if block.text.startswith("fogctl model key"))
    )
    assert "ssh-ed25519" in reader.output("fogctl model key")

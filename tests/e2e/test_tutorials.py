"""A reader types the README's and the tutorials' commands against the demo's fleet. tests/packages types those for real
machines.
"""

from __future__ import annotations

import json
import re
import time

import pytest

from support.pages import DOCS, blocks
from support.paths import ROOT
from support.readme import follow_the_readmes_table, table_commands
from support.tutorials import DEMO_SILENCE_S, TutorialReader, follow_to_a_sensors_alarm, reader
from support.washer_labels import WasherLabeller

__all__ = ["reader"]


def assert_a_seven(answer: str) -> None:
    body = json.loads(answer)
    assert body["model_version"] == "1" and body["outputs"][-1]["data"] == ["7"], body


def test_the_demos_model_answers_on_every_edge_node(reader: TutorialReader):
    for line in ("fogctl demo --stay", "export FOGLEARN_BROKER="):
        reader.type(line)
    follow_the_readmes_table(reader)
    assert len(reader.urls) == 3, "one of the four is drained"
    for url in reader.urls:
        assert_a_seven(reader.run(f"curl {url}/v2/models/digits/infer -d @examples/seven.json"))
    suggested = next(line for line in reader.output("fogctl serve").splitlines() if line.lstrip().startswith("curl"))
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


@pytest.mark.slow
def test_the_tutorial_on_alarms_leads_to_events_of_a_sensor_and_of_a_camera(reader: TutorialReader):
    reader.follow(*follow_to_a_sensors_alarm(reader))
    reader.run("python examples/belt.py rusty 7")  # the tutorial has sent three
    reader.run("python examples/belt.py good 10")
    for kind in ("rusty", "good"):  # the model errs on a few drawings
        events = [reader.wait_for_demo("pi-1/parts/belt/events") for _ in range(10)]
        assert sum(f'"class": "{kind}"' in event for event in events) >= 6


@pytest.mark.slow
def test_the_tutorial_on_photos_leads_to_events_and_on_to_a_promoted_version(reader: TutorialReader):
    page = blocks(DOCS / "tutorials/photos.md")
    promotion = next(block for block in page if "--promote" in block.text)
    reader.follow(*page[: page.index(promotion)])
    assert re.search(r"(2[89]|30) of 30 test photos right", reader.output("fogctl train"))
    assert '"class":"rusty"' in reader.wait_for_demo("washers/camera/events")

    labeller = WasherLabeller(reader.page_link)
    deadline = time.monotonic() + 2 * DEMO_SILENCE_S
    while "waits to be promoted" not in (loop := labeller.label_a_page())["line"]:
        assert time.monotonic() < deadline, loop
    # The slower the retraining, the more photos get a label. Of all of them, the first model gets about 30 % wrong.
    assert labeller.wrong_guesses > labeller.labelled / 5
    reader.stop_page()
    assert "fogctl rollout washers --promote" in reader.run("fogctl status")
    reader.follow(promotion)
    assert "washers:2 answers on 1 node" in reader.output("fogctl rollout")


def test_the_readme_has_a_command_for_each_part_of_the_product():
    assert [line.split()[:2] for line in table_commands()] == [
        *[["fogctl", verb] for verb in ("submit", "submit", "submit", "submit", "plan", "node", "serve")],
        ["prometheus", "--config.file"],
        ["sudo", "fog-agent"],  # tests/packages runs it
    ]

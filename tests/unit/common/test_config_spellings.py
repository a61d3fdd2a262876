"""Job and configuration files as people and their editors write them."""

from pathlib import Path

import pytest

from fog_agent.shared.config import AgentConfig
from fog_common import config
from fog_common.errors import ConfigError
from fog_learning.validation.job_reader import load_job

JOB = (
    "# Kühlung\nname: 2026\nmethod: {name: fedavg}\nmodel: {name: mlp}\ndata: {label: no, ignore: [0, 1.10, °C]}\n"
    "evaluation: {keep_best: ON}\n"
)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "cp1252"])
def test_a_job_file_means_the_same_in_each_encoding(tmp_path: Path, encoding: str):
    (tmp_path / "job.yaml").write_text(JOB, encoding, newline="\r\n")
    job = load_job(tmp_path / "job.yaml")
    assert (job.name, job.data.label, job.data.ignore, job.evaluation.keep_best) == (
        "2026",
        "no",
        ["0", "1.10", "°C"],
        True,
    )


@pytest.mark.parametrize(("word", "meant"), [("on", True), ("Yes", True), ("off", False), ("NO", False)])
def test_an_agent_takes_switches_and_numbers_as_names(word: str, meant: bool):
    agent = config.parse(f"node: 101\nlabels: {{room: 12, heated: on}}\nmetrics: {word}\n", AgentConfig)
    assert (agent.node, agent.labels, agent.metrics) == ("101", {"room": "12", "heated": "on"}, meant)


def test_a_value_that_is_wrong_in_either_spelling_is_refused():
    with pytest.raises(ConfigError, match="text:2: metrics: expected true or false, got 'maybe'"):
        config.parse("node: 101\nmetrics: maybe\n", AgentConfig)
    with pytest.raises(ConfigError, match="text:1: node: expected 1 to 32 of"):
        config.parse("node: 1.5\n", AgentConfig)


def test_an_option_replaces_the_number_in_the_file():
    assert config.compose("node: 101\n").with_override("--set", "node", 102).to(AgentConfig).node == "102"


def test_non_breaking_spaces_and_quoted_numbers_are_accepted_and_tabs_are_not():
    agent = config.parse(
        'node:\xa0pi\nbroker:\n\xa0\xa0port: "1884"\nlabels: {room: "12", place: "a\xa0b"}\n', AgentConfig
    )
    assert (agent.node, agent.broker.port, agent.labels) == ("pi", 1884, {"room": "12", "place": "a\xa0b"})
    for line in ("\tport: 1884", "  port:\t1884", "  port: 1884\t# comment"):
        with pytest.raises(ConfigError, match=r"text:2: .*use spaces, not tabs"):
            config.parse(f"broker:\n{line}\n", AgentConfig)

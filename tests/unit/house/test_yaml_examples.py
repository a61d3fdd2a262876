"""Every YAML example in the docs loads as the file that its title names; without a title it is a job, or sections of
one.
"""

from __future__ import annotations

import re
import shlex
from itertools import pairwise
from typing import Any, Final

import pytest
import yaml

from fog_agent.shared.config import AgentConfig
from fog_common import config
from fog_common.errors import ConfigError
from fog_coordinator.shell.config import CoordinatorConfig
from fog_learning.validation.job_reader import job_from
from fog_learning.validation.job_warnings import collect_warnings
from fog_sim.faults import Schedule
from fog_sim.links import Fleet
from fog_sim.shape import Shape
from fogctl.jobfile import read_job_spec
from foglearn.loops import read_loop
from foglearn.settings import Settings
from support.pages import PAGES, Block, blocks
from support.paths import ROOT

FILES: Final[dict[str, tuple[type, dict[str, Any]]]] = {
    "agent.yaml": (AgentConfig, {"node": "pi-1"}),
    "coordinator.yaml": (CoordinatorConfig, {}),
    "fogctl.yaml": (Settings, {}),
    "links.yaml": (Fleet, {}),
    "topology.yaml": (Shape, {}),
    "faults.yaml": (Schedule, {}),
}
"""Title -> the file's type, and the required keys that an example may leave out."""
FOREIGN: Final = ("prometheus.yml", "mediamtx.yml")
EXAMPLES: Final = {
    f"{page.relative_to(ROOT)}:{number}": block
    for page in PAGES
    for number, block in enumerate(blocks(page), 1)
    if block.language in ("yaml", "yml")
}


def load(block: Block) -> object:
    if block.title in FOREIGN:
        return yaml.safe_load(block.text)
    written = config.compose(block.text).root
    if block.title == "loop.yaml":
        return read_loop(config.Document(written, ""), pytest.fail)
    if block.title in FILES:
        struct, required = FILES[block.title]
        return config.convert(required | written, struct)
    base = {"name": "example", "method": {"name": "fedavg"}} | (
        {} if "learner" in written else {"model": {"name": "mlp"}}
    )
    job = job_from(base | written)
    assert collect_warnings(config.Document(base | written, ""), job) == []
    return job


@pytest.mark.parametrize("place", EXAMPLES)
def test_an_example_loads(place: str) -> None:
    assert load(EXAMPLES[place])


@pytest.mark.parametrize(
    ("title", "text"), [("agent.yaml", "metrics: maybe"), ("", "train: {round: 3}"), ("links.yaml", "link: lte")]
)
def test_a_wrong_example_is_refused(title: str, text: str) -> None:
    with pytest.raises(ConfigError):
        load(Block("yaml", title, text))


def test_no_example_hides_in_a_block_without_a_language() -> None:
    for page in PAGES:
        assert 2 * sum(bool(block.language) for block in blocks(page)) == page.read_text(encoding="utf-8").count(
            "```"
        ), page


def test_no_example_file_warns_as_it_is_or_as_a_documented_command_changes_it(
    capsys: pytest.CaptureFixture[str],
) -> None:
    files = [file for file in sorted(ROOT.glob("examples/**/*.yaml")) if "method" in config.read(file).root]
    for file in files:
        read_job_spec(file)
    texts = [
        path.read_text(encoding="utf-8").replace("\\\n", " ")
        for path in (*PAGES, *files)
        if path.name != "CHANGELOG.md"
    ]
    commands = {
        found
        for text in texts
        for found in re.findall(r"fogctl (sim|submit|validate|plan|demo --job) (examples/\S+\.yaml)([^`\n]*)", text)
    }
    for verb, file, rest in sorted(commands):
        words = shlex.split(rest, comments=True)
        sets = [value for option, value in pairwise(words) if option == "--set"]
        if not re.search(
            r"\$|=[A-Z]+\b|clipavg", rest
        ):  # a variable of the shell, a placeholder, the plug-in of the guide
            read_job_spec(ROOT / file, overrides=sets, flat_fleet=verb == "sim" and "--topology" not in words)
    assert len(files) > 25 and len(commands) > 25 and capsys.readouterr().err == ""

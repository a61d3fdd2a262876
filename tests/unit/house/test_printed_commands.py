"""A name from a topic, a file or a person stays one word of plain text in every command that the product shows."""

import ast
import json
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest
import typer

from fog_common.wire.text import last_argument, path_argument
from fog_coordinator.alarms.verdict_state import VerdictState
from fog_coordinator.watching.status import _held_text
from fogctl import parser
from fogctl.show.layout import wrap_line

ROOT = Path(__file__).parents[3]
STATIC = ROOT / "fogctl/fogctl/web/static"
NAMES = ["hall/pump-1", "pump 1; date", "$(date)", "it's", "-a", "--help", "*", "{node}", "Kühler " * 12]
COMMAND = re.compile(r"(?:`|^ *|: +)((?:sudo )?(?:fogctl|fog-agent|fog-coordinator) (?!is )[a-z-][^`;\n]*)")
QUOTED = re.compile(r"shlex\.(quote|join)\(|(last|path)_argument\(|^argument$")
PLAIN = set(
    [
        "job",
        "jobs",
        "id",
        "node",
        "nodes",
        "model",
        "name",
        "ref",
        "reference",
        "version",
        "new_version",
        "previous_version",
        "stable_version",
        "stable",
        "number",
        "tests",
        "pending",
        "precision",
        "user",
        "site",
        "tier",
        "source",
        "source_names",
        "dataset",
        "tags",
        "serving_job",
        "page",
        "verb",
    ]
)
"""The last words of expressions that give an id, a number or a keyword. None of those can need quotes."""
PLAIN_BY_FILE = {
    "chain_refusal.py": {"rights"},
    "enroll.py": {"token.text", "consent"},
    "model_zoo.py": {"job.model['registry']"},
    "new.py": {"job_path"},
    "oversize.py": {"model.registry"},
    "predict.py": {"path"},
    "registry.py": {"'detectors' if option == '--boxes' else 'photos-and-sound'"},
    "sensor_demo.py": {"LEARN_S", "MODEL"},
    "shipped_modules.py": {"requested.factory"},
    "summary.py": {"serve_options"},
    "tls.py": {"config.host"},
}
"""Other expressions of that kind, and parts of commands that are quoted already."""


def inserted_values(tree):
    """Yield what f-strings and templates of `str.format` put into a command."""
    for node in ast.walk(tree):
        if isinstance(node, ast.JoinedStr):
            text = "".join(part.value if isinstance(part, ast.Constant) else "\0" for part in node.values)
            values = [ast.unparse(part.value) for part in node.values if isinstance(part, ast.FormattedValue)]
            for command in COMMAND.finditer(text):
                yield from values[text.count("\0", 0, command.start()) :][: command[1].count("\0")]
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            for command in COMMAND.findall(node.value):
                yield from re.findall(r"\{(\w+)\}", command)


def test_no_command_takes_free_text_without_quotes():
    unquoted = {}
    for package in ("agent", "api", "common", "coordinator", "fogctl", "learning", "sim"):
        for file in (ROOT / package).rglob("*.py"):
            for value in inserted_values(ast.parse(file.read_text())):
                last_word = re.findall(r"[A-Za-z_]\w*", re.sub(r"\.partition\(.*| or '.*", "", value))[-1].lstrip("_")
                if not (QUOTED.search(value) or last_word in PLAIN or value in PLAIN_BY_FILE.get(file.name, ())):
                    unquoted.setdefault(file.name, set()).add(value)
    assert not unquoted, f"use `last_argument` for a name and `path_argument` for a path: {unquoted}"


def test_that_search_finds_a_name_in_both_kinds_of_text():
    code = 'f"{a}: run `fogctl alarms forget {b.machine}` on {c}"; "`fogctl alarms relearn {machine}` drops {that}"'
    assert set(inserted_values(ast.parse(code))) == {"b.machine", "machine"}


def parameters(line):
    """Return what fogctl's own parser makes of a line."""
    _, group, name, *arguments = shlex.split(line)
    return typer.main.get_command(parser.app).commands[group].commands[name].make_context(name, arguments).params


@pytest.mark.parametrize("name", NAMES)
def test_the_coordinators_hints_name_the_machine_also_on_a_narrow_screen(name):
    given = SimpleNamespace(verdict="normal", model="pump", alarm=7)
    state = SimpleNamespace(stage="lost", has_taught=True, given=given, others=(), version=0, refusal="")
    core = SimpleNamespace(alarms=SimpleNamespace(records=SimpleNamespace(by_number={})))
    for text in (VerdictState.text(state, name, "pi-1"), _held_text(core, SimpleNamespace(machine=name, held_by=[7]))):
        assert parameters("\n".join(wrap_line(text, 40)).split("`")[1])["machine"] == name


@pytest.mark.parametrize("name", NAMES)
def test_a_path_is_no_option(name):
    (word,) = shlex.split(path_argument(Path(name)))
    assert Path(word) == Path(name) and not word.startswith("-") and shlex.split(last_argument(name))[-1] == name


@pytest.mark.skipif(not shutil.which("node"), reason="Node.js is not installed")
def test_the_pages_commands_name_the_machine():
    lines = f"{json.dumps(NAMES)}.map((name) => commandLine(['alarms', 'silence', ...named(name, '--note', name)]))"
    script = f"{(STATIC / 'format.js').read_text()}\nconsole.log(JSON.stringify({lines}))"
    output = subprocess.check_output(["node", "--input-type=module"], input=script, text=True)
    for name, line in zip(NAMES, json.loads(output), strict=True):
        assert parameters(line)["machine"] == parameters(line)["note"] == name
    for file in (STATIC / "screens").glob("*.js"):
        assert not re.search(r'\["alarms", "\w+", machine\b', file.read_text()), f"{file.name}: use `named`"

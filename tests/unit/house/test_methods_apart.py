"""Nothing outside a method's folder knows the method: no import of it, no string with its name or a role of it as a word, no tag of its messages."""

from __future__ import annotations

import ast
import re
from collections import Counter
from functools import cache
from typing import Final

import pytest

from fog_learning.methods import METHODS
from support.source import Module, deployment, docstrings, imported, product

FOLDER: Final = "fog_learning.methods."
FREE: Final = (
    "fog_sim.experiments",
    "fog_learning.joint",
    "fog_learning.star",
    "fog_learning.buffered",
    "fog_learning.movement",
    "fog_learning.sharing",
    "fog_learning.rater",
    "fog_learning.reinforcement",
)
"""Experiments of a paper are about its method; `joint`, `star`, `buffered`, `movement`, `sharing`, `rater` and `reinforcement` are parts of methods, whose roles they name."""
TIERS: Final[dict[str, int]] = {
    "common/fog_common/ids.py": 1,
    "common/fog_common/wire/topics.py": 3,
    "learning/fog_learning/job/sections.py": 3,
    "agent/fog_agent/config.py": 1,
    "learning/fog_learning/costs/place.py": 1,
    "coordinator/fog_coordinator/placement/tree.py": 1,
    "sim/fog_sim/links.py": 3,
    "sim/fog_sim/shape.py": 2,
    "sim/fog_sim/campaign/chaos.py": 1,
    "sim/fog_sim/campaign/split.py": 1,
    "fogctl/fogctl/show/draw.py": 1,
}
"""`fog` as the name of a tier (thing, edge, fog, cloud) or as the first level of a topic, which equals a method's name by chance: file -> how often."""
CHANCE: Final = {"learning/fog_learning/data/parts.py": 2, "learning/fog_learning/ops/__init__.py": 23}
"""`split` as the name of a stream of random numbers or a family of ops, which equals a method's name by chance: file -> how often."""
ORDINARY: Final = {"agent", "entry", "front", "junction", "keeper", "peer", "segment", "server", "source", "trunk", "world"}
"""Roles whose names mean something else, too (a node's daemon, a broker's server, the other end of a link, a part of a cut model): only the distinctive ones count."""
KNOWN: Final[dict[tuple[str, str], int]] = {
    ("coordinator/fog_coordinator/reading/topology.py", "aggregator"): 1,
    ("fogctl/fogctl/verbs/serving.py", "serve"): 1,  # the name of the command
    ("fogctl/fogctl/verbs/exporting.py", "export"): 1,  # the same
    ("fogctl/fogctl/show/versions.py", "export"): 1,  # the title of a column
    ("sim/fog_sim/campaign/inspector.py", "trainer"): 1,
}
"""(file, name, role, tag or module) that is still known outside -> how often. The list and its numbers only shrink."""


def owner(module: Module) -> str:
    """The method in whose folder the module lies; "" outside."""
    rest = module.name.removeprefix(FOLDER)
    return rest.split(".")[0] if module.name.startswith(FOLDER) and rest.split(".")[0] in METHODS else ""


@cache
def tags() -> dict[str, set[str]]:
    """Wire tag -> the methods in whose folders a message has it."""
    found: dict[str, set[str]] = {}
    for module in product().values():
        if owner(module):
            for tag in declared(module).values():
                found.setdefault(tag, set()).add(owner(module))
    return found


def declared(module: Module) -> dict[int, str]:
    """Identity of the constant -> tag, for each class of the file that declares a tag of its own."""
    classes = [node for node in ast.walk(module.tree) if isinstance(node, ast.ClassDef)]
    values = [keyword.value for node in classes for keyword in node.keywords if keyword.arg == "tag"]
    return {id(value): value.value for value in values if isinstance(value, ast.Constant) and isinstance(value.value, str)}


@cache
def words() -> dict[str, set[str]]:
    """Name of a method or of a distinctive role -> the methods that have it."""
    found = {name: {name} for name in METHODS}
    for method in METHODS.values():
        for role in method.roles:
            if role.name not in ORDINARY:
                found.setdefault(role.name, set()).add(method.name)
    return found


def said(text: str) -> list[str]:
    """The names of methods and roles in a text, each as often as it stands there as a word. `fog` is also the first word of the product's
    programs, topics and metrics, ops of other methods cut a model (`split_init`), and `serve` and `export` are usual verbs:
    these count alone and in a dotted path to the method."""
    found = re.findall(rf"(?<![A-Za-z0-9])(?:{'|'.join(words().keys() - {'fog', 'split', 'serve', 'export'})})(?![A-Za-z0-9])", text)
    return found + re.findall(r"^(?:fog|split|serve|export)$|(?<=\bmethods\.)(?:fog|split|serve|export)\b", text)


@cache
def known_outside() -> Counter[tuple[str, str]]:
    """(file, what it knows) -> how often."""
    names = {**tags(), **words()}
    found: Counter[tuple[str, str]] = Counter()
    for module in [*product().values(), *deployment().values()]:
        if module.name.startswith(FREE):
            continue
        passed_over = docstrings(module.tree) | declared(module).keys()
        for node in ast.walk(module.tree):
            if isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in passed_over:
                is_tag = node.value in tags() and module.name in product()  # a script of deploy/ sends nothing: the same words are titles there
                for word in [node.value] if is_tag else said(node.value):
                    found[module.path, word] += owner(module) not in names[word]
        for name, _ in imported(module.tree):
            method = name.removeprefix(FOLDER).split(".")[0] if name.startswith(FOLDER) else ""
            if method in METHODS and method != owner(module):
                found[module.path, f"{FOLDER}{method}"] += 1
    for path, count in TIERS.items():
        found[path, "fog"] -= count
    for path, count in CHANCE.items():
        found[path, "split"] -= count
    return found


def test_no_file_outside_a_methods_folder_knows_the_method() -> None:
    found = known_outside()
    for (path, name), count in found.items():
        allowed = KNOWN.get((path, name), 0)
        assert count <= allowed, (
            f"{path} knows {name!r} ({count} times, {allowed} allowed): ask the job's `Method` descriptor; if the word means something else, "
            "list it with its reason in TIERS in this file"
        )
    for (path, name), count in KNOWN.items():
        assert found[path, name] == count, f"{path}: {name!r} stands {found[path, name]} times now, {count} are listed: shrink KNOWN in this file"


def test_the_list_of_tiers_is_exact() -> None:
    found = known_outside()
    for path, count in TIERS.items():
        assert found[path, "fog"] >= 0, f"{path}: fewer than {count} times `fog` as a tier or topic: lower the number in TIERS in this file"


def test_names_roles_and_tags_are_seen() -> None:
    assert {"Ask", "Step"} <= tags().keys()
    assert len(METHODS) >= 5
    assert {"aggregator", "trainer"} <= words().keys()
    assert "deploy.grafana.generate" in deployment()


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("train it uncut (fedavg)", ["fedavg"]),
        ("trainer-3", ["trainer"]),
        ("fog_learning.methods.gossip.peer", ["gossip"]),
        ("fog_learning.methods.fog.method:METHOD", ["fog"]),
        ("fog", ["fog"]),
        ("start `fog-agent run`", []),
        ("constrainers", []),
    ],
)
def test_a_name_is_seen_wherever_it_stands_as_a_word(text: str, found: list[str]) -> None:
    assert said(text) == found

"""reference/job-file.md: the sections of a job, and the keys of each method and model."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby, islice
from typing import Final

from msgspec import Struct

from fog_learning.job.registered import RegisteredModel
from fog_learning.job.sections import JobFile
from fog_learning.methods import METHODS
from fog_learning.models import MODELS
from fog_learning.models.exits import ExitKeys
from tools.reference import markdown
from tools.reference.keys import Key, keys, table

INTRODUCTION: Final = """# Job file

Every key of a job file. [Train a model](../how-to/train.md) shows how they work together.

The file is strict: an unknown key or an impossible value is refused with its line. `fogctl validate FILE` checks a file, and
`--set train.lr=0.05` changes a key without editing it. In the tables, `a.b` is the key `b` in the section `a`, `[]` is an item of a list,
`NAME` is a name that you choose, and `[x]` marks the keys of the variant `x`."""

MODEL_KEYS: Final = (
    Key("model.name", "a text", "", "One of the built-in models below."),
    Key("model.import", "a text", "", "In place of `name`: `package.module:Factory`, a torch module that the nodes have installed and allow."),
    Key("model.module", "a text", "", "In place of `name`: `NAME:N`, a signed Python file in the registry."),
    Key("model.arguments", "a mapping", "`{}`", "Keyword arguments for the factory of `import` or `module`."),
    Key(
        "model.send_frozen", "true or false", "`false`", "With `import` or `module`: frozen parameters travel too. Set it if you unfreeze any later."
    ),
    Key("model.classes", "an integer ≥ 1", "", "The number of outputs. If left out, it comes from the data."),
    Key("model.input_shape", "a list of 1 to 3 integers ≥ 1", "", "The shape of one example. If left out, it comes from the data."),
    Key("model.weights", "a text", "", "Initial weights: a name in the agents' `weights`, or `NAME:N` in the registry."),
)
"""The keys of `model` that no struct describes; fog_learning.models reads them."""


def page() -> Iterator[str]:
    yield INTRODUCTION
    for section, (head, *below) in ((name, list(rows)) for name, rows in groupby(keys(JobFile), _section)):
        yield f"## {section}"
        yield table([head, *(_model_keys() if section == "model" else below)])
        yield from _methods() if section == "method" else _models() if section == "model" else ()


def _section(key: Key) -> str:
    return key.path.partition(".")[0].partition("[")[0]


def _model_keys() -> Iterator[Key]:
    yield from MODEL_KEYS
    yield from keys(ExitKeys, "model.")
    registry, precision = islice(keys(RegisteredModel, "model."), 2)  # the coordinator fills in the other fields
    yield from (registry._replace(default=""), precision)


def _methods() -> Iterator[str]:
    shown: dict[type[Struct], str] = {}
    for name in sorted(name for name in METHODS if METHODS[name].plan.__module__.startswith("fog_learning.")):
        method = METHODS[name]
        yield f"### method: {name}"
        sections = ", ".join(f"[`{section}`](#{section.partition('.')[0]})" for section in method.sections)
        yield f"{_sentence(method.title)} Source: {markdown.text(method.source)}." + (f" Supports {sections}." if sections else "")
        first = shown.setdefault(method.plan, name)
        yield table(keys(method.plan)) if first == name else f"It has the keys of [`{first}`](#method-{first})."


def _models() -> Iterator[str]:
    for name, entry in MODELS.items():
        yield f"### model: {name}"
        yield _sentence(entry.title)
        yield table(keys(entry.parameters))


def _sentence(title: str) -> str:
    return markdown.text(f"{title[0].upper()}{title[1:].rstrip('.')}.")

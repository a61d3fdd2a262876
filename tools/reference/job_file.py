"""reference/job-file.md: the sections of a job, and the keys of each method and model."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from typing import Final

from fog_learning.core.registry import METHODS
from fog_learning.job.registry_model import RegisteredModel
from fog_learning.job.sections import JobFile
from fog_learning.models import MODELS, NAMED
from fog_learning.models.exits import ExitKeys
from tools.reference import markdown
from tools.reference.keys import Key, keys, table

INTRODUCTION: Final = """# Job file

Every key of a job file. [Train a model](../how-to/train.md) shows how they work together.

A file may be in UTF-8, UTF-16 or Windows-1252. A boolean may be written `on`, `off`, `yes` or `no`, and a name may be a number.
Otherwise the file is strict: an unknown key or an impossible value is refused with its line. `fogctl validate FILE` checks a file, and
`--set train.lr=0.05` changes a key without editing it. In the tables, `a.b` is the key `b` in the section `a`, `[]` is an item of a list,
`NAME` is a name that you choose, and `[x]` marks the keys of the variant `x`."""


def page() -> Iterator[str]:
    yield INTRODUCTION
    for section, (head, *below) in ((name, list(rows)) for name, rows in groupby(keys(JobFile), _section)):
        yield f"## {section}"
        yield table([head, *(_model_keys() if section == "model" else below)])
        yield from _methods() if section == "method" else _models() if section == "model" else ()


def _section(key: Key) -> str:
    return key.path.partition(".")[0].partition("[")[0]


def _model_keys() -> Iterator[Key]:
    yield from keys(ExitKeys, "model.")
    yield from (key._replace(default="") if key.default == "required" else key for key in keys(RegisteredModel, "model."))


def _methods() -> Iterator[str]:
    """Yield a section for each method, fedavg first. The keys that a method shares with fedavg are only named."""
    shared = list(keys(METHODS["fedavg"].plan))
    for name in sorted(METHODS, key=lambda name: (name != "fedavg", name)):
        method = METHODS[name]
        if not method.plan.__module__.startswith("fog_learning."):  # a plug-in that is installed here
            continue
        yield f"### method: {name}"
        sections = ", ".join(f"[`{section}`](#{section.partition('.')[0]})" for section in method.sections)
        yield f"{_sentence(method.title)} Source: {markdown.text(method.source)}." + (f" It supports the sections {sections}." if sections else "")
        rows = list(keys(method.plan))
        same = [key for key in rows if key in shared and name != "fedavg"]
        yield table(key for key in rows if key not in same)
        yield f"As in [`fedavg`](#method-fedavg): {', '.join(f'`{key.path}`' for key in same)}." if same else ""


def _models() -> Iterator[str]:
    for name, entry in (MODELS | NAMED).items():
        yield f"### model: {name}"
        yield _sentence(entry.title)
        yield table(key for key in keys(entry.parameters) if not key.path.startswith("base."))


def _sentence(title: str) -> str:
    return markdown.text(f"{title[0].upper()}{title[1:].rstrip('.')}.")

"""Generates docs/reference/job-file.md, which describes every key of the YAML file that defines a job.

The keys come from the msgspec structs into which the file is parsed. Those of the sections `method` (the learning
algorithm) and `model` depend on the name that is chosen, so each method and each model gets its own table. `page`
yields its blocks of Markdown, of which the caller drops the empty ones.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from typing import Final

from fog_learning.core.registry import METHODS
from fog_learning.job.registry_model import RegisteredModel
from fog_learning.job.sections import JobFile
from fog_learning.models import MODELS, NON_ZOO_MODELS
from fog_learning.models.exits import ExitKeys
from tools.reference import markdown
from tools.reference.keys import Key, key_table, walk_keys

INTRODUCTION: Final = """# Job file

Every key of a job file. [Train a model](../how-to/train.md) shows how they work together.

A file may be in UTF-8, UTF-16 or Windows-1252. A boolean may be written `on`, `off`, `yes` or `no`, and a name may \
be a number.
Otherwise the file is strict: an unknown key or an impossible value is refused with its line. `fogctl validate FILE` \
checks a file, and
`--set train.lr=0.05` changes a key without editing it. In the tables, `a.b` is the key `b` in the section `a`, `[]` \
is an item of a list,
`NAME` is a name that you choose, and `[x]` marks the keys of the variant `x`."""


def page() -> Iterator[str]:
    yield INTRODUCTION
    for section, keys in groupby(walk_keys(JobFile), _top_level_section):
        section_key, *nested_keys = keys
        yield f"## {section}"
        yield key_table([section_key, *(_model_keys() if section == "model" else nested_keys)])
        if section == "method":
            yield from _method_sections()
        elif section == "model":
            yield from _model_sections()


def _top_level_section(key: Key) -> str:
    return key.path.partition(".")[0].partition("[")[0]


def _model_keys() -> Iterator[Key]:
    """Yield the keys of `model` that belong to no particular model: those for early exits and for the registry."""
    yield from walk_keys(ExitKeys, "model.")
    yield from (
        key._replace(default="") if key.default == "required" else key for key in walk_keys(RegisteredModel, "model.")
    )


def _method_sections() -> Iterator[str]:
    """Yield a section for each method, fedavg first. The keys that a method shares with fedavg are only named.

    A method's `plan` is the struct of its keys, and its `source` is the paper that it implements.
    """
    fedavg_keys = list(walk_keys(METHODS["fedavg"].plan))
    for name in sorted(METHODS, key=lambda name: (name != "fedavg", name)):
        method = METHODS[name]
        if not method.plan.__module__.startswith("fog_learning."):  # skip plug-ins that happen to be installed
            continue
        yield f"### method: {name}"
        sections = ", ".join(f"[`{section}`](#{section.partition('.')[0]})" for section in method.sections)
        sections_text = f" It supports the sections {sections}." if sections else ""
        yield f"{_as_sentence(method.title)} Source: {markdown.escape_text(method.source)}.{sections_text}"
        method_keys = list(walk_keys(method.plan))
        inherited_keys = [key for key in method_keys if key in fedavg_keys and name != "fedavg"]
        yield key_table(key for key in method_keys if key not in inherited_keys)
        inherited_names = ", ".join(f"`{key.path}`" for key in inherited_keys)
        yield f"As in [`fedavg`](#method-fedavg): {inherited_names}." if inherited_keys else ""


def _model_sections() -> Iterator[str]:
    for name, model in (MODELS | NON_ZOO_MODELS).items():
        yield f"### model: {name}"
        yield _as_sentence(model.title)
        # `base` records a pretrained model's file, and is filled in on submission, not by the user.
        yield key_table(key for key in walk_keys(model.parameters) if not key.path.startswith("base."))


def _as_sentence(title: str) -> str:
    return markdown.escape_text(f"{title[0].upper()}{title[1:].rstrip('.')}.")

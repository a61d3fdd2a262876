"""Reads a job file, applies the command line's overrides, and validates it as far as possible without the nodes.

All fogctl commands that take one share these functions and options.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fog_common import config
from fog_common.config import Document
from fog_common.errors import ConfigError
from fogctl.show.output import write_warning

if TYPE_CHECKING:
    from fog_learning.job.sections import JobFile

NameOption = Annotated[str | None, typer.Option("--name", metavar="NAME", help="Override the job's name.")]
SetOption = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="KEY=VALUE",
        help=(
            "Override a key of the job file, as in train.lr=0.05. The value is YAML. Repeatable. "
            "@JOB.json sets what was chosen for that result, to repeat it."
        ),
    ),
]
AllowModelOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="MODULE", help="Allow the job to import this Python module here, as its model or environment."
    ),
]


def validate_job(
    document: Document,
    *,
    name: str | None = None,
    overrides: Sequence[str] | None = None,
    flat_fleet: bool = False,
) -> tuple[JobFile, list[str]]:
    """Apply the command line's overrides to a job file, and validate it.

    Args:
        name: Replaces the job's name.
        overrides: `KEY=VALUE` assignments, which are applied in order, before `name` and `seed`.
        seed: Replaces the job's seed.
        flat_fleet: Whether all of the job's nodes will be of one tier and on one local network.

    Returns:
        The job, and warnings about keys that have no effect. The warnings are also printed to standard error.

    Raises:
        ConfigError: The job is invalid. The message names the line or the option.
    """
    from fog_learning.validation.job_reader import job_from_document
    from fog_learning.validation.job_warnings import collect_warnings

    document = with_overrides(document, name, overrides)
    # Also reject now what the coordinator or the nodes would refuse when the job is submitted.
    job = job_from_document(document, require_startable=True)
    warnings = collect_warnings(document, job, flat_fleet)
    for text in warnings:
        write_warning(text)
    return job, warnings


def parse_overrides(overrides: Sequence[str] | None) -> Iterator[tuple[str, Any]]:
    """Yield the keys and values of `--set`, where `@JOB.json` stands for the choices in that result."""
    for text in overrides or ():
        if not text.startswith("@"):
            yield config.parse_assignment(text, "--set")
            continue
        try:
            yield from json.loads(Path(text[1:]).expanduser().read_bytes())["status"]["choices"].items()
        except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
            reason = error.strerror if isinstance(error, OSError) else "it records no choices"
            raise ConfigError(f"--set {text}: {reason}; expected the JOB.json of `fogctl job result`") from None


def with_overrides(
    document: Document, name: str | None, overrides: Sequence[str] | None, seed: int | None = None
) -> Document:
    for key, value in parse_overrides(overrides):
        document = document.with_override("--set", key, value)
    for key, value in (("name", name), ("seed", seed)):
        if value is not None:
            document = document.with_override(f"--{key}", key, value)
    return document


def read_job_spec(
    path: Path,
    *,
    name: str | None = None,
    overrides: Sequence[str] | None = None,
    seed: int | None = None,
    flat_fleet: bool = False,
) -> dict[str, Any]:
    """Read a job file, check it with `validate_job`, and return the plain dictionary that the coordinator takes."""
    from fog_learning.validation.job_reader import stated_spec
    from foglearn.jobfile import read_document

    document = with_overrides(read_document(path), name, overrides, seed)
    job, _ = validate_job(document, flat_fleet=flat_fleet)
    return stated_spec(document, job)


def add_working_directory_to_path() -> None:
    # In sys.path, "" stands for the working directory.
    if "" not in sys.path:
        sys.path.append("")  # last, so that a torch.py there is not taken for torch

"""`fogctl predict`: ask the model of a result, without a connection."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

import typer

from fogctl.session import Session, command
from fogctl.show.answers import answer_lines
from fogctl.verbs.supplied import ModelOption, ScaleOption, TrainedOnOption, supplied

FormatOption = Annotated[
    list[str] | None,
    typer.Option(metavar="KEY=VALUE", help="How the table is written, where that cannot be inferred: a key of data.format, such as day_first=true."),
]


def register(app: typer.Typer) -> None:
    command(app, "predict", connects=False)(predict)


def predict(
    session: Session,
    result: Annotated[Path, typer.Argument(metavar="RESULT", help="JOB.safetensors, as `fogctl job result` wrote it.")],
    files: Annotated[
        list[str],
        typer.Argument(
            metavar="FILE",
            help="Raw samples: a table (CSV, Parquet, JSON Lines, xlsx), JSON, npy, npz, an image, a folder of images or the body of an HTTP request. "
            "Use - for standard input. Labels are not needed. "
            "For a model with several sources, give one file for all of them or NAME=FILE for each. The features of a source without a file are 0.",
        ),
    ],
    node: Annotated[str, typer.Option(metavar="NODE", help="Use this node's personalised model, or its input scaling (data.scale: per_node).")] = "",
    allow_model: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MODULE",
            help="Allow the result to import this Python module here, if its model is a custom one. For a shipped module, give its FILE.py.",
        ),
    ] = None,
    trained_on: TrainedOnOption = "",
    scale: ScaleOption = "",
    model: ModelOption = "",
    format: FormatOption = None,
) -> None:
    """Run the model of a finished job on the samples in a file, on this machine."""
    from fog_common.errors import ConfigError
    from fog_learning.serving.results.result_file import learner_card

    if learner_card(result.expanduser()) is not None:
        raise ConfigError(
            f"{result} is the result of a Learner, and only your code knows how a file becomes its inputs. In Python, "
            f"foglearn.load({str(result)!r}, project=FOLDER) gives the model; `fogctl model export` prepares it for `fogctl serve` and `infer`"
        )
    if find_spec("torch") is None:
        raise ConfigError("running a model needs torch: pip install 'foglearn[torch]'")
    from fogctl.answers import answers
    from fogctl.request_rows import table_format, with_input

    found = with_input(
        files,
        lambda words: answers(result.expanduser(), words, node, allow_model or (), supplied(trained_on, scale, model), table_format(format or ())),
    )
    for note in found["notes"]:
        session.out.note(note)
    session.out.result(found, answer_lines(found))

"""`fogctl predict`: ask the model of a result, without a connection."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

import typer

from fogctl.session import Session, command
from fogctl.show.answers import answer_lines
from fogctl.verbs.supplied import ModelOption, ScaleOption, TrainedOnOption, supplied


def register(app: typer.Typer) -> None:
    command(app, "predict", connects=False)(predict)


def predict(
    session: Session,
    result: Annotated[Path, typer.Argument(metavar="RESULT", help="JOB.safetensors, as `fogctl job result` wrote it.")],
    files: Annotated[
        list[str],
        typer.Argument(
            metavar="FILE",
            help="Rows as they are stored: CSV, JSON, npy, npz, an image or a folder of images; labels are not needed. A model over several sources takes "
            "a file that all of them see, or NAME=FILE for each source; features of a source without a file count as 0.",
        ),
    ],
    node: Annotated[str, typer.Option(metavar="NODE", help="Whose own model answers, or whose scale (data.scale: per_node) the rows have.")] = "",
    allow_model: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MODULE", help="Python module of your own that the result may run here, if its model is one; of a shipped module its FILE.py."
        ),
    ] = None,
    trained_on: TrainedOnOption = "",
    scale: ScaleOption = "",
    model: ModelOption = "",
) -> None:
    """Ask the model of a finished job about the rows of a file."""
    from fog_common.errors import ConfigError
    from fog_learning.models.result_file import learner_card

    if learner_card(result.expanduser()) is not None:
        raise ConfigError(
            f"{result} is the result of a Learner, and only your code knows how a file becomes its inputs. In Python, "
            f"foglearn.load({str(result)!r}, project=FOLDER) gives the model; `fogctl model export` prepares it for `fogctl serve` and `infer`"
        )
    if find_spec("torch") is None:
        raise ConfigError("a model needs torch to answer: pip install 'foglearn[torch]'")
    from fogctl.answers import answers

    found = answers(result.expanduser(), files, node, allow_model or (), supplied(trained_on, scale, model), session.out.note)
    session.out.result(found, answer_lines(found))

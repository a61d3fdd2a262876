"""`fogctl predict` runs a trained model on this machine, without connecting to a coordinator.

The model is an ONNX file or a "result", the .safetensors file that a job has produced. A result is normally run with
torch. If it was trained by a Learner, the user's own training class, that code exports it to ONNX first. The options
--trained-on, --scale and --model supply what results of format version 1 did not store: the training data set, the
scaling of its inputs, and the model. `data.format` and `data.scale` are keys of a job file.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any

import typer

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import ModelCard
from fogctl.commands.v1_result_options import ModelOption, ScaleOption, TrainedOnOption, parse_v1_options
from fogctl.session import Session
from fogctl.show.answers import answer_lines

FormatOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="KEY=VALUE",
        help="How the table is written, where that cannot be inferred: a key of data.format, such as day_first=true.",
    ),
]


def predict(
    session: Session,
    result: Annotated[
        Path,
        typer.Argument(metavar="RESULT", help="JOB.safetensors, as `fogctl job result` wrote it, or an ONNX file."),
    ],
    # A model has several sources if it joins features that different nodes hold about the same example.
    files: Annotated[
        list[str],
        typer.Argument(
            metavar="FILE",
            help=(
                "Raw samples: a table (CSV, Parquet, JSON Lines, xlsx), JSON, npy, npz, an image, a WAV file, "
                "a folder of either, or the body of an HTTP request. Use - for standard input. Labels are not needed. "
                "For a model with several sources, give one file for all of them or NAME=FILE for each. "
                "The features of a source without a file are 0."
            ),
        ),
    ],
    node: Annotated[
        str,
        typer.Option(
            metavar="NODE", help="Use this node's personalised model, or its input scaling (data.scale: per_node)."
        ),
    ] = "",
    # A shipped module is a Python file that was sent to the nodes with the job, instead of being installed there.
    allow_model: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MODULE",
            help=(
                "Allow the result to import this Python module here, if its model is a custom one. "
                "For a shipped module, give its FILE.py."
            ),
        ),
    ] = None,
    project: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER",
            help="For the result of a Learner: the folder of its code, which is run to export the model.",
        ),
    ] = None,
    trained_on: TrainedOnOption = "",
    scale: ScaleOption = "",
    model: ModelOption = "",
    format: FormatOption = None,
) -> None:
    """Run the model of a finished job on the samples in a file, on this machine."""
    from fog_learning.serving.results.result_file import read_learner_card

    path = result.expanduser()
    learner_card = None if path.suffix == ".onnx" else read_learner_card(path)
    if learner_card is not None and project is None and not allow_model:
        raise ConfigError(
            f"{result} is the result of a Learner, and only your code knows how a file becomes its inputs; give its "
            f"folder with --project. In Python, foglearn.load({str(result)!r}, project=FOLDER) gives the model"
        )
    if learner_card is None and project is not None:
        raise ConfigError(f"--project: {result} is not the result of a Learner; leave the option out")
    if learner_card is not None or path.suffix == ".onnx":
        if node or trained_on or scale or model:
            raise ConfigError(
                "--node, --trained-on, --scale and --model do not apply to a Learner's result or an ONNX file; "
                "leave them out"
            )
        predictions = _predict_as_served(path, learner_card, project, allow_model or (), files, format or ())
    else:
        if find_spec("torch") is None:
            raise ConfigError("running a model needs torch: pip install 'foglearn[torch]'")
        from fogctl.prediction.answers import predict_from_result
        from fogctl.prediction.request_rows import parse_table_format, predict_with_stdin

        v1_metadata = parse_v1_options(trained_on, scale, model)
        predictions = predict_with_stdin(
            files,
            lambda file_args: predict_from_result(
                path, file_args, node, allow_model or (), v1_metadata, parse_table_format(format or ())
            ),
        )
    for note in predictions["notes"]:
        session.out.note(note)
    session.out.result(predictions, answer_lines(predictions))


def _predict_as_served(
    path: Path,
    card: ModelCard | None,
    project: Path | None,
    allow_models: Sequence[str],
    files: Sequence[str],
    format: Sequence[str],
) -> dict[str, Any]:
    """Run the model through ONNX, as a serving node would, and return the data for --json.

    `card` is the model card of a Learner's result, or None if `path` is an ONNX file.
    """
    from fogctl.prediction.local_model import load_learner_model, load_onnx_model
    from fogctl.prediction.request_rows import parse_table_format, predict_with_stdin
    from fogctl.prediction.served_answers import served_answers

    if card is None:
        local_model = load_onnx_model(path)
    else:
        project_folder = project.expanduser() if project is not None else None
        local_model = load_learner_model(path, card, project_folder, allow_models)
    source_info = {"result": str(path), "file": " ".join(files)}

    def predict_files(file_args: Sequence[str]) -> dict[str, Any]:
        # A request's id and deadline matter only for a model that is served on a node.
        answers = served_answers(local_model, file_args, id="", deadline_s=0.0, format=parse_table_format(format))
        return source_info | answers

    predictions = predict_with_stdin(files, predict_files)
    predictions["notes"][:0] = local_model.notes  # these come first
    serving_only_keys = ("model", "version", "nodes", "id")
    return {key: value for key, value in predictions.items() if key not in serving_only_keys}

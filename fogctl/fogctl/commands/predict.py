"""`fogctl predict` runs a trained model on this machine. Only a model's name makes it ask the fleet.

The model is an ONNX file or a "result", the .safetensors file that a job has produced. A result is normally run with
torch. If it was trained by a Learner, the user's own training class, that code exports it to ONNX first. A model from
sums is exported too, if it has a pretrained base or torch is missing. The options --trained-on, --scale and --model
supply what results of format version 1 did not store: the training data set, the scaling of its inputs, and the model.
`data.format` and `data.scale` are keys of a job file.
"""

from __future__ import annotations

import atexit
import shutil
import string
import tempfile
from collections.abc import Sequence
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from fog_common.cli.extras import require_extra
from fog_common.errors import ConfigError
from fog_common.ids import is_id
from fog_common.wire.api.jobs import ModelCard
from fogctl.commands.v1_result_options import ModelOption, ScaleOption, TrainedOnOption, parse_v1_options
from fogctl.prediction.box_options import BoxOptions, CsvOption, DrawOption, MinScoreOption
from fogctl.prediction.log_options import AlarmsOption, LogOptions, MachineOption
from fogctl.session import Session
from fogctl.show.answers import print_answers

if TYPE_CHECKING:
    from fog_agent.shared.source_config import SourceConfig
    from fogctl.prediction.local_model import LocalModel
    from fogctl.prediction.video_answers import FrameModel

_SECONDS_PER_UNIT: Final = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}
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
        typer.Argument(
            metavar="RESULT",
            help="JOB.safetensors, as `fogctl job result` wrote it, an ONNX file, or the name of a model.",
        ),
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
                "The features of a source without a file are 0. "
                "A model of images also takes a video file, a camera's rtsp:// or http:// address, or /dev/videoN. "
                "A detector also takes several photos or folders."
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
    rate: Annotated[
        float | None,
        typer.Option(
            min=0.001, max=1000, metavar="FRAMES", help="For a video or a camera: the most frames per second."
        ),
    ] = None,
    duration: Annotated[
        str | None,
        typer.Option(
            "--for",
            metavar="TIME",
            help="For a video or a camera: stop after so much of it, such as 90s or 10m, not at Ctrl-C.",
        ),
    ] = None,
    password_file: Annotated[
        str,
        typer.Option(
            metavar="FILE",
            help="File with the password for rtsp://USER@HOST/PATH, or for {password} anywhere in the address.",
        ),
    ] = "",
    draw: DrawOption = None,
    min_score: MinScoreOption = None,
    csv: CsvOption = False,
    boxes: Annotated[
        list[str] | None,
        typer.Option(metavar="FORM|KEY=VALUE", help="For an ONNX file: as for `fogctl model push`."),
    ] = None,
    image: Annotated[
        list[str] | None, typer.Option(metavar="KEY=VALUE", help="For an ONNX file: as for `fogctl model push`.")
    ] = None,
    classes: Annotated[str, typer.Option(metavar="A,B,…", help="For an ONNX file: as for `fogctl model push`.")] = "",
    machine: MachineOption = "",
    alarms: AlarmsOption = False,
    parts: Annotated[
        bool,
        typer.Option("--parts", help="For a video or a camera: one answer for each thing that passes."),
    ] = False,
) -> None:
    """Run the model of a finished job on the samples in a file, or on a video or a camera, on this machine."""
    from fog_learning.serving.results.result_file import read_learner_card
    from fogctl.commands.registry import parse_declaration
    from fogctl.prediction.local_model import load_onnx_model
    from fogctl.prediction.video_source import is_video, video_source

    if is_video(str(result)):
        raise ConfigError("the model comes first, as in `fogctl predict JOB.safetensors video.mp4`")
    duration_s = None if duration is None else _parse_duration_s(duration)
    video = video_source(files, password_file, parts) if any(map(is_video, files)) else None
    if video is None and (rate or duration or password_file):
        raise ConfigError("--rate, --for and --password-file apply only to a video or a camera; leave them out")
    if video is None and parts:
        raise ConfigError("--parts applies only to a video or a camera; leave it out")
    box_options = BoxOptions(draw, min_score, csv)
    box_options.check_output(session.out.json)
    log_options = LogOptions(machine, alarms)
    if video is not None:
        LogOptions(alarms_only=alarms).refuse_without_log()
        if draw:
            raise ConfigError("--draw applies only to photos, not to a video or a camera; leave it out")
        if format:
            raise ConfigError("--format applies only to tables; leave it out")
        require_extra("video", "av", purpose="reading a video or a camera")
    path = _model_file(session.from_environment(), result.expanduser())
    declaration = parse_declaration(image, None, classes, boxes)
    declaration.check_file(path)
    learner_card = None if path.suffix == ".onnx" else read_learner_card(path)
    if learner_card is not None and project is None and not allow_model:
        raise ConfigError(
            f"{result} is the result of a Learner, and only your code knows how a file becomes its inputs; give its "
            f"folder with --project. In Python, foglearn.load({str(result)!r}, project=FOLDER) gives the model"
        )
    if learner_card is None and project is not None:
        raise ConfigError(f"--project: {result} is not the result of a Learner; leave the option out")
    numpy_card = None if path.suffix == ".onnx" else _numpy_card_for_onnx(path)
    if learner_card is not None or numpy_card is not None or path.suffix == ".onnx":
        if numpy_card is not None and (trained_on or scale or model):
            raise ConfigError(
                f"{path} describes its model and its scale itself; leave out --trained-on, --scale and --model"
            )
        if numpy_card is None and (node or trained_on or scale or model):
            raise ConfigError(
                "--node, --trained-on, --scale and --model do not apply to a Learner's result or an ONNX file; "
                "leave them out"
            )
        card = learner_card or numpy_card
        local_model = (
            _load_result(path, card, project, allow_model or ()) if card else load_onnx_model(path, declaration)
        )
        local_model.set_min_score(min_score)
        if video is not None:
            from fogctl.prediction.video_answers import onnx_frame_model

            box_options.check_model(local_model.signature)
            _predict_frames(session, path, onnx_frame_model(local_model, machine), video, rate, duration_s, csv)
            return
        predictions = _predict_as_served(path, local_model, files, format or (), box_options, log_options)
    else:
        if path.exists():
            box_options.check_model(None)
            log_options.refuse_without_log()
        elif not path.with_suffix(".nodes").is_dir():  # a job may leave only its personalised models
            missing = f"{path} cannot be read: No such file or directory"
            if is_id(str(path)):
                raise ConfigError(f"{missing}; to get a trained model's file, run `fogctl job result {path} --out .`")
            if find_spec("torch") is None:  # otherwise the loader says so
                raise ConfigError(missing)
        if find_spec("torch") is None:
            raise ConfigError("running this model needs torch: pip install 'foglearn[torch]'")
        from fogctl.prediction.answers import predict_from_result
        from fogctl.prediction.request_rows import parse_table_format, predict_with_stdin

        v1_metadata = parse_v1_options(trained_on, scale, model)
        if video is not None:
            from fog_learning.serving.results.loaded import load
            from fogctl.prediction.video_answers import torch_frame_model

            frame_model = torch_frame_model(str(path), load(path, node, allow_model or (), v1_metadata))
            _predict_frames(session, path, frame_model, video, rate, duration_s)
            return
        predictions = predict_with_stdin(
            files,
            lambda file_args: predict_from_result(
                path, file_args, node, allow_model or (), v1_metadata, parse_table_format(format or ())
            ),
        )
    print_answers(session.out, predictions, csv)


def _model_file(session: Session, given: Path) -> Path:
    """Return the file of a model. A name means the fleet's model, or without a fleet the file that training has written."""
    if not is_id(str(given).partition(":")[0]) or given.exists() or given.with_suffix(".nodes").is_dir():
        return given
    if not session.names_fleet:
        return trained if (trained := given.with_suffix(".safetensors")).exists() else given
    from foglearn import registry

    folder = tempfile.mkdtemp(prefix="foglearn-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    with session.client() as client:
        version, (file,) = registry.pull(
            client, str(given), Path(folder), onnx=False, precision="", blocks=False, node=""
        )
    session.out.note(f"This is the fleet's {version}.")
    return file


def _parse_duration_s(text: str) -> float:
    """Parse a time such as `10m`. A number alone is in seconds."""
    number = text.rstrip(string.ascii_letters)
    try:
        seconds = float(number) * _SECONDS_PER_UNIT[text.removeprefix(number) or "s"]
    except (ValueError, KeyError):
        seconds = 0.0
    if not 0.001 <= seconds <= 1e8:
        raise ConfigError(f"--for: expected a time such as 90s, 10m or 24h, got {text!r}")
    return seconds


def _numpy_card_for_onnx(path: Path) -> ModelCard | None:
    """Return the card of a result that runs through its export, and not through torch."""
    from fog_learning.job.model_traits import traits_of
    from fog_learning.job.pretrained import is_pretrained
    from fog_learning.serving.results.result_file import read_detector_card, read_sums_card

    if (card := read_detector_card(path)) is not None:
        return card
    card = read_sums_card(path)
    if (
        card is not None
        and traits_of(card.model.get("name")).learns_machines
        and find_spec("onnx")
        and find_spec("onnxruntime")
    ):
        return card
    return card if card is not None and (is_pretrained(card.model) or find_spec("torch") is None) else None


def _predict_frames(
    session: Session,
    path: Path,
    model: FrameModel,
    video: SourceConfig,
    rate: float | None,
    duration_s: float | None,
    as_csv: bool = False,
) -> None:
    from fogctl.prediction.video_answers import frame_answers, reader_notes
    from fogctl.show.frames import print_frames, print_frames_as_csv

    notes = list(model.notes)
    for note in notes:
        session.out.note(note)
    about = {"result": str(path), "source": video.text, "notes": notes}
    with reader_notes(notes, session.out.note), closing(frame_answers(model, video, rate, duration_s)) as answers:
        if as_csv:
            print_frames_as_csv(answers)
        else:
            print_frames(session.out, about, model.signature.classes, answers, video.parts)


def _load_result(path: Path, card: ModelCard, project: Path | None, allow_models: Sequence[str]) -> LocalModel:
    """Load a result through ONNX, as a serving node would."""
    from fog_learning.job.pretrained import is_numpy_model
    from fogctl.prediction.local_model import load_learner_model, load_numpy_model

    if is_numpy_model(card.model):
        return load_numpy_model(path, card)
    return load_learner_model(path, card, project.expanduser() if project is not None else None, allow_models)


def _predict_as_served(
    path: Path,
    local_model: LocalModel,
    files: Sequence[str],
    format: Sequence[str],
    box_options: BoxOptions,
    log_options: LogOptions,
) -> dict[str, Any]:
    """Return the data for --json."""
    from fogctl.prediction.request_rows import parse_table_format, predict_with_stdin
    from fogctl.prediction.served_answers import served_answers

    source_info = {"result": str(path), "file": " ".join(files)}

    def predict_files(file_args: Sequence[str]) -> dict[str, Any]:
        # A request's id and deadline matter only for a model that is served on a node.
        table_format = parse_table_format(format)
        answers = served_answers(
            local_model,
            file_args,
            id="",
            deadline_s=0.0,
            format=table_format,
            label=local_model.label,
            box_options=box_options,
            log_options=log_options,
        )
        return source_info | answers

    predictions = predict_with_stdin(files, predict_files, local_model.signature.text or None)
    predictions["notes"][:0] = local_model.notes  # these come first
    serving_only_keys = ("model", "version", "nodes", "id")
    return {key: value for key, value in predictions.items() if key not in serving_only_keys}

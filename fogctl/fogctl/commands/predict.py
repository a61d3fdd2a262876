"""`fogctl predict` runs a trained model on this machine. Only a model's name makes it ask the fleet, for its file."""

from __future__ import annotations

import atexit
import shutil
import tempfile
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fog_common.cli.extras import require_extra
from fog_common.errors import ConfigError
from fog_common.ids import is_id
from fogctl.commands.v1_result_options import ModelOption, ScaleOption, TrainedOnOption, parse_v1_options
from fogctl.durations import parse_duration_s
from fogctl.session import Session

if TYPE_CHECKING:
    from fog_agent.shared.source_config import SourceConfig
    from foglearn.answers.local_model import LocalModel
    from foglearn.answers.stream import AnswerOptions

DrawOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FOLDER",
        help="Write copies of the photos there, with the objects or defects marked, or charts of a log.",
    ),
]
MinScoreOption = Annotated[
    float | None,
    typer.Option(min=0, max=1, metavar="SCORE", help="For a detector: leave out the boxes with a lower score."),
]
CsvOption = Annotated[
    bool, typer.Option("--csv", help="Print CSV as the answers come, with a line for each answer, box or alarm.")
]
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
    files: Annotated[
        list[str],
        typer.Argument(
            metavar="FILE",
            help=(
                "Raw samples: a table (CSV, Parquet, JSON Lines, xlsx), JSON, npy, npz, an image, a recording, "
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
    machine: Annotated[
        str,
        typer.Option(
            "--machine", metavar="NAME", help="For photos, or a log that names no machine: whose baseline to use."
        ),
    ] = "",
    alarms: Annotated[
        bool, typer.Option("--alarms", help="For a log: show only the alarms, and not each answer.")
    ] = False,
    parts: Annotated[
        bool,
        typer.Option("--parts", help="For a video or a camera: one answer for each thing that passes."),
    ] = False,
) -> None:
    """Run the model of a finished job on the samples in a file, or on a video or a camera, on this machine."""
    from fogctl.show.answers import print_answers
    from foglearn.answers.files import parse_table_format
    from foglearn.answers.opening import open_model
    from foglearn.answers.stream import AnswerOptions, Answers
    from foglearn.answers.video_source import is_video, video_source

    if is_video(str(result)):
        raise ConfigError("the model comes first, as in `fogctl predict JOB.safetensors video.mp4`")
    duration_s = None if duration is None else parse_duration_s(duration, min_s=0.001)
    video = video_source(files, password_file, parts) if any(map(is_video, files)) else None
    if video is None and (rate or duration or password_file):
        raise ConfigError("--rate, --for and --password-file apply only to a video or a camera; leave them out")
    if video is None and parts:
        raise ConfigError("--parts applies only to a video or a camera; leave it out")
    refuse_csv_with_json(session, csv)
    if video is not None:
        if draw:
            raise ConfigError("--draw applies only to photos, not to a video or a camera; leave it out")
        if format:
            raise ConfigError("--format applies only to tables; leave it out")
        require_extra("video", "av", purpose="reading a video or a camera")
    options = AnswerOptions(parse_table_format(format or ()), machine, alarms, min_score, draw)
    path = _model_file(session.from_environment(), result.expanduser())
    declaration = None
    if image or classes or boxes:
        from fogctl.commands.registry import parse_declaration

        declaration = parse_declaration(image, None, classes, boxes)
        declaration.check_file(path)
    supplied = parse_v1_options(trained_on, scale, model)
    local_model = open_model(path, node, allow_model or (), project and project.expanduser(), supplied, declaration)
    local_model.set_min_score(min_score)
    if video is None:
        print_answers(session.out, Answers(local_model, files, options), csv)
    else:
        _predict_frames(session, local_model, options, video, rate, duration_s, csv)


def refuse_csv_with_json(session: Session, as_csv: bool) -> None:
    if as_csv and session.out.json:
        raise ConfigError("--csv cannot be combined with --json; use a command for each")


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


def _predict_frames(
    session: Session,
    model: LocalModel,
    options: AnswerOptions,
    video: SourceConfig,
    rate: float | None,
    duration_s: float | None,
    as_csv: bool,
) -> None:
    from fogctl.show.frames import print_frames, print_frames_as_csv
    from foglearn.answers.video import frame_answers, reader_notes

    if model.signature.accepted_image is None:
        raise ConfigError(
            f"{model.name} does not take images, so it cannot look at a video; "
            "it must be trained on image files, or declare its image (see `fogctl docs photos-and-sound`)"
        )
    options.check_model(model.signature)
    options.refuse_without_log(model.signature)
    if as_csv and not model.signature.detector:
        raise ConfigError("for a video, --csv applies only to a model that finds objects; use --json")
    notes = list(model.notes)
    for note in notes:
        session.out.note(note)
    about = {"result": model.name, "source": video.text, "notes": notes}
    frames = frame_answers(model, video, rate, duration_s, options.machine)
    with reader_notes(notes, session.out.note), closing(frames) as answers:
        if as_csv:
            print_frames_as_csv(answers)
        else:
            print_frames(session.out, about, model.signature.classes, answers, video.parts)

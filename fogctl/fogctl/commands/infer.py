"""`fogctl infer` sends samples through the MQTT broker to the nodes that serve a model, and prints the answers."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Annotated, Final

import typer

from fog_common.errors import ConfigError
from fogctl.commands.predict import CsvOption, DrawOption, FormatOption, MinScoreOption, refuse_csv_with_json
from fogctl.session import Session

MAX_ID_LENGTH: Final = 100


def infer(
    session: Session,
    model: Annotated[
        str,
        typer.Argument(
            metavar="NAME[:N]",
            help="A model that a job serves. Without a number or tag, the version that is being served.",
        ),
    ],
    files: Annotated[
        list[str],
        typer.Argument(
            metavar="FILE",
            help=(
                "Raw samples: an image, a recording, a folder of either, npy, npz, JSON, or a table (CSV, "
                "Parquet, JSON Lines, xlsx). A text model also takes a .txt file with a text on each line. "
                "Use - for standard input. For a model with several inputs, give NAME=FILE for each. "
                "A detector also takes several photos or folders."
            ),
        ),
    ],
    node: Annotated[
        str,
        typer.Option(
            "--node", metavar="NODE", help="Use only this node (default: any node, and the next one if it fails)."
        ),
    ] = "",
    id: Annotated[
        str, typer.Option("--id", metavar="ID", help="Request id. A node answers a repeated id with its first answer.")
    ] = "",
    deadline: Annotated[
        float | None,
        typer.Option(
            min=0.001,
            max=86_400,
            metavar="SECONDS",
            help="Time limit for each request, including retries (default: --timeout).",
        ),
    ] = None,
    format: FormatOption = None,
    draw: DrawOption = None,
    min_score: MinScoreOption = None,
    csv: CsvOption = False,
) -> None:
    """Send the samples in a file to a served model, and print its predictions."""
    if len(id) > MAX_ID_LENGTH or not id.isprintable():
        raise ConfigError(f"--id: expected at most {MAX_ID_LENGTH} printable characters")
    if find_spec("numpy") is None:
        raise ConfigError("reading samples needs numpy, and for images pillow: pip install numpy pillow")
    from fogctl.show.answers import print_answers
    from foglearn.answers.files import parse_table_format
    from foglearn.answers.stream import AnswerOptions, Answers
    from foglearn.answers.video_source import refuse_videos
    from foglearn.inference import InferenceClient

    refuse_videos(files)
    refuse_csv_with_json(session, csv)
    options = AnswerOptions(
        parse_table_format(format or ()), min_score=min_score, draw=draw, id=id, deadline_s=deadline or session.timeout
    )
    with session.client() as client:
        print_answers(session.out, Answers(InferenceClient.for_samples(client, model, node), files, options), csv)

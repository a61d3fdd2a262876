"""`fogctl infer` sends samples through the MQTT broker to the nodes that serve a model, and prints the answers."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Annotated, Final

import typer

from fog_common.errors import ConfigError
from fogctl.commands.predict import FormatOption
from fogctl.prediction.box_options import BoxOptions, CsvOption, DrawOption, MinScoreOption
from fogctl.session import Session
from fogctl.show.answers import print_answers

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
                "Raw samples: an image, a WAV file, a folder of either, npy, npz, JSON, or a table (CSV, "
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
    from fogctl.prediction.served_answers import query_served_model
    from fogctl.prediction.video_source import refuse_videos

    refuse_videos(files)
    box_options = BoxOptions(draw, min_score, csv)
    box_options.check_output(session.out.json)
    with session.client() as client:
        predictions = query_served_model(
            client, model, files, node, id, deadline or session.timeout, format or (), box_options
        )
    answered_by = f"answered by {predictions['model']}:{predictions['version']} on {', '.join(predictions['nodes'])}"
    print_answers(session.out, predictions, csv, [answered_by])

"""The command-line options with which `fogctl predict` and `fogctl model push` complete an old result file.

Format version 1 of that file lacks details that are needed to run the model, such as how its inputs were scaled, so the
user supplies them through these options.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from fog_common import config
from fog_common.errors import ConfigError

if TYPE_CHECKING:
    from fog_learning.serving.results.result_file import SuppliedDetails

TrainedOnOption = Annotated[
    str,
    typer.Option(
        "--trained-on",
        metavar="NAME[=PATH]",
        help=(
            "For a result of format version 1: the data set it was trained on, which gives the input scaling, "
            "columns and classes."
        ),
    ),
]
ScaleOption = Annotated[
    str,
    typer.Option(
        "--scale",
        metavar="YAML",
        help=(
            "The input scaling, instead of --trained-on: none, or your numbers in the form {shift: "
            "[4.88], divide: [6.02]}."
        ),
    ),
]
ModelOption = Annotated[
    str,
    typer.Option(
        "--model",
        metavar="YAML",
        help="For a result of format version 1: the model section of its job file, or keys to add to that section.",
    ),
]


def parse_v1_options(trained_on: str, scale: str, model: str) -> SuppliedDetails:
    """Parse --trained-on, --scale and --model, each empty if not given. Raises ConfigError, which names the option."""
    from fog_learning.serving.results.result_file import SuppliedDetails

    # `parse_assignment` reads KEY=YAML, and returns the key and the value.
    scale_values = config.parse_assignment(f"scale={scale}", "--scale")[1] if scale else None
    model_section = config.parse_assignment(f"model={model}", "--model")[1] if model else None
    if model and not isinstance(model_section, dict):
        raise ConfigError(
            f"--model: expected keys as in a job file, such as '{{input_shape: [1, 8, 8]}}', got {model[:40]!r}"
        )
    if isinstance(scale_values, dict):
        return SuppliedDetails(trained_on, scale_values, model_section)
    return SuppliedDetails(trained_on, scale or None, model_section)

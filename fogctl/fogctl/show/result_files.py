"""Tells the user to which files the result of a training job (its weights and metrics) was downloaded."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fog_common.wire.text import format_count
from fogctl.show.slots import group_nodes_by_reason


def result_file_lines(written: dict[str, Any]) -> list[str]:
    """List the files that `write_result` wrote, and the nodes whose personalised models are missing.

    `written` has the paths `weights` and `metrics`. Its `own_models` maps each node to the file of its personalised
    model, and `without_model` maps each node that has none to the reason.
    """
    lines = [str(written[kind]) for kind in ("weights", "metrics") if written[kind]]
    personalised_files = list(written.get("own_models", {}).values())
    if personalised_files:
        folder = Path(personalised_files[0]).parent
        lines.append(
            f"{folder}/NODE.safetensors: the personalised models of {format_count(len(personalised_files), 'node')}"
        )
    lines += [f"no model of {text}" for text in group_nodes_by_reason(written.get("without_model", {}))]
    return lines

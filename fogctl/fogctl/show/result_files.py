"""The files of a result, for a person."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fogctl.show.slots import by_reason


def written_lines(written: dict[str, Any]) -> list[str]:
    """The files of `write_result`, and the nodes whose models they lack."""
    own = list(written.get("own_models", {}).values())
    folder = [f"{Path(own[0]).parent}/NODE.safetensors: the personalised models of {len(own)} node{'s' * (len(own) != 1)}"] if own else []
    files = [str(written[kind]) for kind in ("weights", "metrics") if written[kind]]
    return [*files, *folder, *(f"no model of {text}" for text in by_reason(written.get("without_model", {})))]

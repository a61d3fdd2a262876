"""The job's section `own_models`: what becomes of the nodes' own models at its end (docs/how-to/use-a-result.md)."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct


class OwnModels(Struct, frozen=True, forbid_unknown_fields=True):
    to: Literal["result", "nodes", "nowhere"] | None = None
    """Where the models go. `result` sends them to the coordinator as part of the job's result. `nodes` keeps each on its node, as
    `models/JOB.safetensors` in the agent's state folder. `nowhere` discards them. If it is left out, it is `nodes` for `fedavg` with `layers`, and
    `result` for other methods."""
    wait_s: Annotated[float, Meta(gt=0, le=86_400)] = 120.0
    """How many seconds the job waits for the nodes' models at its end."""
    most_mb: Annotated[int, Meta(ge=1, le=16_000)] = 1000
    """The largest total size of the models in the result, in MB. The root's node and the coordinator hold them all in memory. If they exceed this,
    the largest are left out."""

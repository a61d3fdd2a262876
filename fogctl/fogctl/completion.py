"""Shell completion for the names of jobs, nodes and models, which are fetched from the coordinator.

Typer calls these functions when the user presses Tab. Each returns pairs of a completion and its description.
"""

from __future__ import annotations

from typing import Final

import typer

from fog_common.errors import FogError
from fog_common.wire.api.requests import ApiRequest, ListJobs, ListModels, ListNodes, ReplyBody
from fogctl.session import Session

TIMEOUT_S: Final = 2.0
"""How long to wait for the broker, and then for the reply. It is short because the user is waiting at the prompt."""


def job_names(ctx: typer.Context) -> list[tuple[str, str]]:
    reply = _ask_quietly(ctx, ListJobs())
    return [(job.job, job.state) for job in reply.jobs] if reply is not None else []


def node_names(ctx: typer.Context) -> list[tuple[str, str]]:
    reply = _ask_quietly(ctx, ListNodes())
    return [(node.node, node.state) for node in reply.nodes] if reply is not None else []


def model_names(ctx: typer.Context) -> list[tuple[str, str]]:
    """Return every model name, version and tag, each paired with the version to which it refers."""
    reply = _ask_quietly(ctx, ListModels())
    if reply is None:
        return []
    version_by_completion: dict[str, str] = {}
    for version in reply.versions:
        name = version.model.partition(":")[0]  # `model` is NAME:N
        for completion in (name, version.model, *(f"{name}:{tag}" for tag in version.tags)):
            version_by_completion.setdefault(completion, version.model)
    return list(version_by_completion.items())


def _ask_quietly(ctx: typer.Context, request: ApiRequest[ReplyBody]) -> ReplyBody | None:
    """Ask the coordinator, or return None on failure. An error message would garble the line that is being typed."""
    session = Session(timeout=TIMEOUT_S)
    # Copy the connection options that the user has already typed. `fleet` names a coordinator and its nodes.
    for key in ("broker", "fleet", "user", "password_file", "config"):
        setattr(session, key, ctx.params.get(key))
    try:
        return session.ask(request)
    except (FogError, OSError):
        return None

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
    reply = _answer(ctx, ListJobs())
    return [(job.job, job.state) for job in reply.jobs] if reply is not None else []


def node_names(ctx: typer.Context) -> list[tuple[str, str]]:
    reply = _answer(ctx, ListNodes())
    return [(node.node, node.state) for node in reply.nodes] if reply is not None else []


def model_names(ctx: typer.Context) -> list[tuple[str, str]]:
    """Return every model name, version and tag, each paired with the version to which it refers."""
    reply, names = _answer(ctx, ListModels()), dict[str, str]()
    for row in reply.versions if reply is not None else ():
        name = row.model.partition(":")[0]
        for text in (name, row.model, *(f"{name}:{tag}" for tag in row.tags)):
            names.setdefault(text, row.model)
    return list(names.items())


def _answer(ctx: typer.Context, question: ApiRequest[ReplyBody]) -> ReplyBody | None:
    """Ask the coordinator, or return None on failure. An error message would garble the line that is being typed."""
    session = Session(timeout=TIMEOUT_S)
    for key in ("broker", "fleet", "user", "password_file", "config"):
        setattr(session, key, ctx.params.get(key))
    try:
        return session.ask(question)
    except (FogError, OSError):
        return None

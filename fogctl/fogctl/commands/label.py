"""`fogctl label` opens the fleet's page at the examples of a served model, and lets it label them."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from fog_common.errors import ConfigError
from fog_common.ids import validate_id
from fog_common.wire.text import group_nodes_by_text
from fogctl.commands.ui import require_web_packages, start_web_server
from fogctl.session import Session, argument, option, switch
from fogctl.stopping import interrupt_on_signals

if TYPE_CHECKING:
    from foglearn.client import Client
    from foglearn.labelling import ExampleList


def label(
    session: Session,
    model: str = argument("MODEL", "The served model. You can leave it out if there is only one.", default=""),
    port: int = option(0, "Port to listen on. 0 takes a free one.", min=0, max=65_535),
    no_browser: bool = switch("Only print the link."),
) -> None:
    """Label the examples that the nodes have captured, in a browser, until Ctrl-C.

    The page can label, and change nothing else. A node shows its examples if it names you in
    `policy.capture.labellers`. See `fogctl docs label`.
    """
    require_web_packages()
    from fogctl.web.gateway import ClientPool
    from fogctl.web.operations import About
    from fogctl.web.server import ListenOptions
    from foglearn.labelling import Labeller

    settings = session.settings()
    with interrupt_on_signals(), contextlib.closing(ClientPool(session.client)) as pool:
        with pool.client() as client:
            model = validate_id(model, "the model's name") if model else _only_served_model(client)
            _refuse_anomaly_model(client, model)
            listed = Labeller().examples(client, model, count=1)
        problems = [(node.node, node.problem) for node in listed.nodes if node.problem]
        for line in group_nodes_by_text(problems):
            session.out.note(f"warning: {line}")
        server_info = About(settings.fleet, settings.user, label=True)
        options = ListenOptions(port=port)
        with start_web_server(session, pool, server_info, options, not no_browser, f"label/{model}") as server:
            lines = [f"labelling {model} as {settings.user}; Ctrl-C ends the server", server.link, *_next_step(listed)]
            with contextlib.suppress(KeyboardInterrupt):
                session.out.result({"model": model, "url": server.url, "ui_link": server.link}, lines, wrap=False)
                server.wait()


def _only_served_model(client: Client) -> str:
    from fog_common.wire.api.requests import ListJobs

    models = sorted({job.serving.model for job in client.ask(ListJobs(active=True)).jobs if job.serving is not None})
    if not models:
        raise ConfigError("no model is served, so there is nothing to label; `fogctl serve MODEL` starts one")
    if len(models) > 1:
        raise ConfigError(f"say which model to label: {', '.join(models)}")
    return models[0]


def _refuse_anomaly_model(client: Client, model: str) -> None:
    from fog_common.wire.api.requests import ListJobs
    from fog_learning.serving.inference.checks import labelling_problem
    from fog_learning.serving.inference.flat_answers import is_anomaly_detector
    from foglearn.job_polling import brief_status

    jobs = (job.job for job in client.ask(ListJobs(active=True)).jobs if job.serving and job.serving.model == model)
    for serving in (brief_status(client, job).serving for job in jobs):
        if serving and serving.signature and is_anomaly_detector(serving.signature):
            if serving.signature.baselines:
                raise ConfigError(f"{model}: {labelling_problem(serving.signature)}")
            raise ConfigError(
                f"{model} finds anomalies, and takes no labels; `fogctl watch SOURCE` makes a model that learns from your verdicts"
            )


def _next_step(listed: ExampleList) -> list[str]:
    loop = listed.loop
    if loop is None or loop.state == "stopped":
        return [f"To retrain on these labels: fogctl loop start {listed.model}"]
    needed = [f"About {loop.labels_needed} more labels are needed."] if loop.labels_needed else []
    if loop.gate.promote == "auto":
        return [*needed, f"Next: fogctl loop status {listed.model}"]
    return [*needed, f"Next, once a new version is better: fogctl rollout {listed.model} --promote"]

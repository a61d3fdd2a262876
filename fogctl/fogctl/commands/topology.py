"""`fogctl topology` shows how nodes are arranged in a tree, in the terminal or as a picture.

The tree is that of one job, or of the whole fleet.
"""

from __future__ import annotations

from pathlib import Path

from fog_common.errors import ConfigError
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.api.requests import ReadTree
from fogctl.jobfile import read_job_spec
from fogctl.session import Session, argument, option


def topology(
    session: Session,
    job: str | None = argument("JOB|FILE", "A job or a job file. Without it, the whole fleet is shown.", default=None),
    out: Path | None = option(None, "Write a diagram: .svg, or .dot for Graphviz.", "FILE"),
) -> None:
    """Show the tree of a job, of a job file as it would be placed now, or of the whole fleet."""
    from fogctl.show import draw

    if out is not None and out.suffix not in {".svg", ".dot"}:
        raise ConfigError(f"--out {out}: the name must end in .svg or .dot")
    reply = session.ask(_tree_request(session, job))
    title = f"job {reply.job}" if reply.job else "fleet"
    if out is not None:
        render = draw.render_svg if out.suffix == ".svg" else draw.render_dot
        out.write_text(render(reply.nodes, title), encoding="utf-8")
        session.out.result(
            {**reply_to_json(reply), "file": str(out)}, [f"{title}: {len(reply.nodes)} entries drawn in {out}"]
        )
    else:
        lines = [*draw.render_text(reply.nodes), *reply.explanation]
        session.out.result(reply, lines or ["no node matches; `fogctl node list` shows all nodes"])


def _tree_request(session: Session, job: str | None) -> ReadTree:
    """Build the request for the command's argument.

    The argument is a job file if it exists as a file or has a job file's suffix. Otherwise it is a job's name. None
    stands for the whole fleet.
    """
    if job is None:
        return ReadTree()
    if Path(job).suffix in {".yaml", ".yml", ".json"} or Path(job).is_file():
        session.allow_plugin_methods()
        return ReadTree(spec=read_job_spec(Path(job)))
    return ReadTree(job)

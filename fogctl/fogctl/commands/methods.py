"""`fogctl methods` describes the learning methods that a job can use. It needs neither torch nor a coordinator.

The "root" is the role that leads the job, and a method's `source` is the paper that it implements.
"""

from __future__ import annotations

from typing import Any

import msgspec
import typer

from fog_common.config import describe_type
from fog_common.errors import ConfigError
from fogctl.session import Session, argument, command
from fogctl.show.output import align_columns, format_literal

app = typer.Typer(help="List and describe the learning methods.")


@command(app, "list", connects=False)
def list_(session: Session) -> None:
    """List the methods that a job file can name."""
    from fog_learning.core.registry import METHODS

    session.allow_plugin_methods()
    methods = [METHODS[name] for name in sorted(METHODS)]
    data = [{"name": method.name, "title": method.title, "source": method.source} for method in methods]
    session.out.table(
        {"methods": data},
        ("name", "what", "source"),
        [(method.name, method.title, method.source) for method in methods],
        "no methods",
        ("source",),  # the optional columns
    )


@command(app, "show", connects=False)
def show(session: Session, name: str = argument("NAME", "A method that `fogctl methods` lists.")) -> None:
    """Show a method's roles and the keys of its section in the job file."""
    from fog_learning.core.registry import METHODS

    session.allow_plugin_methods()
    if name not in METHODS:
        raise ConfigError(METHODS.refusal_message(name))
    method = METHODS[name]
    keys = _describe_plan_keys(method.plan)
    roles = [
        {
            "name": role.name,
            "bound": role.bound,
            "stateful": role.stateful,  # whether its checkpoints are replicated to another node
            "talks_to": list(role.talks_to),
        }
        for role in method.roles
    ]
    primary_metrics = [msgspec.to_builtins(metric) for metric in method.judged_by()]
    data = {
        "name": name,
        "title": method.title,
        "source": method.source,
        "root": method.root,
        "roles": roles,
        "keys": keys,
        "sections": list(method.sections),
        "headline": primary_metrics,
    }
    placements = dict(_SERVING_PLACEMENT_TEXTS if method.serves else _TRAINING_PLACEMENT_TEXTS)
    if not method.reads_data:
        placements["slot"] = _SERVING_PLACEMENT_TEXTS["slot"]
    role_rows = [
        (role.name, placements[role.bound] + (", the root" if role.name == method.root and not method.serves else ""))
        for role in method.roles
    ]
    lines = [f"{name}: {method.title}", f"  {method.source}", "", "roles"]
    lines += ["  " + line for line in align_columns(role_rows)]
    if primary_metrics:
        lines += ["", "main metrics"]
    for metric in method.judged_by():
        unit_text = f", in {metric.unit}" if metric.unit else ""
        lines.append(f"  {metric.title}{unit_text}: {metric.better} is better")
    lines += ["", "sections of the job file that it reads", "  " + (", ".join(method.sections) or "none")]
    lines += ["", "keys of the `method` section"]
    for key in keys:
        lines.append(f"  {key['key']} = {key['default']} ({key['type']})")
        if key["about"]:
            lines.append(f"    {key['about']}")
    if not keys:
        lines.append("  none")
    session.out.result(data, lines)


_TRAINING_PLACEMENT_TEXTS = {
    "slot": "on every node with data",
    "free": "where placement puts it",
    "tree": "on the inner nodes of the job's tree",
}
# A "cut" splits a served model, so that other nodes compute its later layers.
_SERVING_PLACEMENT_TEXTS = {"slot": "on every chosen node", "free": "with a cut: on the nodes that help them"}


def _describe_plan_keys(plan: Any) -> list[dict[str, str]]:
    """Describe each field of a method's plan, which is the struct for the `method` section of a job file."""
    from fog_common.config.field_docs import field_docs

    descriptions = field_docs(plan)
    return [
        {
            "key": field.name,
            "type": describe_type(field.type),
            "default": default_text(field, "(needed)"),
            "about": descriptions.get(field.name, ""),
        }
        for field in msgspec.structs.fields(plan)
    ]


def default_text(field: msgspec.structs.FieldInfo, if_required: str) -> str:
    if field.required:
        return if_required
    default = field.default if field.default is not msgspec.NODEFAULT else field.default_factory()
    return format_literal(default)

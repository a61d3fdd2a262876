"""Lists foglearn's public surface as lines of text, for the test that nothing public disappears.

The surface consists of commands, keys of job and configuration files, imports, JSON output, metrics and HTTP routes.
The files in tests/compat/surface record all lines so far (see docs/reference/compatibility.md). `PYTHONPATH=tests
python -m support.surface` adds new lines to that record, and never removes one.
"""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Callable, Iterator
from enum import EnumType
from typing import Any, Final
from unittest import mock

import msgspec.inspect as kinds
import typer

from support import surface_imports, surface_json
from support.paths import TESTS

RECORD_DIR: Final = TESTS / "compat" / "surface"
COMMAND: Final = "PYTHONPATH=tests .venv/bin/python -m support.surface"


def typer_lines(name: str, command: Any, parent: Any = None) -> Iterator[str]:
    """Yield lines for a typer command and its subcommands, with their arguments, flags, choices and variables."""
    context = command.context_class(command, parent=parent, **command.context_settings)
    yield name
    parameters = command.get_params(context)
    arguments = [parameter for parameter in parameters if parameter.param_type_name == "argument"]
    options = [parameter for parameter in parameters if parameter.param_type_name == "option"]
    for position, argument in enumerate(arguments, 1):
        yield from _argument_lines(name, position, optional=not argument.required, many=argument.nargs == -1)
    for option in options:
        for flag in (*option.opts, *option.secondary_opts):
            yield f"{name} {flag}" if option.is_flag else f"{name} {flag} VALUE"
        if option.multiple:
            yield from (f"{name} {flag} VALUE (repeated)" for flag in option.opts)
        yield from (f"{name} {option.opts[0]}={choice}" for choice in _choices(option))
        variables = [option.envvar] if isinstance(option.envvar, str) else option.envvar or ()
        yield from (f"{name} ${variable}" for variable in variables)
    for subcommand_name, subcommand in getattr(command, "commands", {}).items():
        yield from typer_lines(f"{name} {subcommand_name}", subcommand, context)


def _choices(option: Any) -> list[str]:
    if hasattr(option, "type"):  # versions of typer that build on click
        return list(getattr(option.type, "choices", ()))
    annotation = option.type_descriptor.annotation
    return [member.value for member in annotation] if isinstance(annotation, EnumType) else []


def argparse_lines(name: str, parser: argparse.ArgumentParser) -> Iterator[str]:
    """Yield lines like those of `typer_lines` for an argparse parser."""
    yield name
    positionals = [action for action in parser._actions if not action.option_strings]
    for position, action in enumerate(positionals, 1):
        if isinstance(action, argparse._SubParsersAction):
            for subcommand_name, subcommand in action.choices.items():
                yield from argparse_lines(f"{name} {subcommand_name}", subcommand)
        else:
            yield from _argument_lines(name, position, optional=not action.required, many=action.nargs in ("*", "+"))
    for action in parser._actions:
        for flag in action.option_strings:
            yield f"{name} {flag}" if action.nargs == 0 else f"{name} {flag} VALUE"
            yield from (f"{name} {flag}={choice}" for choice in action.choices or ())


def _argument_lines(name: str, position: int, optional: bool, many: bool) -> list[str]:
    lines = [f"{name} <{position}>"]
    if optional:
        lines.append(f"{name} <{position}> (optional)")
    if many:
        lines.append(f"{name} <{position}> (repeated)")
    return lines


def commands() -> Iterator[str]:
    from fog_agent.app import _build_parser
    from fog_coordinator.shell.app import app as coordinator
    from fog_lab.papers import EXPERIMENTS
    from fog_sim.links import PRESETS
    from fogctl.app import app as fogctl

    yield from typer_lines("fogctl", typer.main.get_command(fogctl))
    yield from typer_lines("fog-coordinator", typer.main.get_command(coordinator))
    yield from argparse_lines("fog-agent", _build_parser())
    yield from (f"fogctl sim --links={name}" for name in PRESETS)
    yield from (f"fogctl paper run {name}" for name in EXPERIMENTS)


def key_lines(path: str, kind: kinds.Type, enclosing: tuple[type, ...] = ()) -> Iterator[str]:
    """Yield the keys and enumerated values that the type `kind` allows below `path`.

    `enclosing` has the structs that are being expanded, at which a recursive type stops.
    """
    match kind:
        case kinds.StructType() if kind.cls not in enclosing:
            if kind.tag_field is not None:
                path = f"{path}[{kind.tag}]"
                yield path
            for field in kind.fields:
                yield f"{path}.{field.encode_name}"
                yield from key_lines(f"{path}.{field.encode_name}", field.type, (*enclosing, kind.cls))
        case kinds.DictType():
            yield from (f"{path}.{key}" for key in getattr(kind.key_type, "values", ()))
            yield from key_lines(f"{path}.*", kind.value_type, enclosing)
        case kinds.CollectionType():
            yield from key_lines(f"{path}[]", kind.item_type, enclosing)
        case kinds.UnionType():
            yield from (line for option in kind.types for line in key_lines(path, option, enclosing))
        case kinds.Metadata():
            yield from key_lines(path, kind.type, enclosing)
        case kinds.LiteralType():
            yield from (f"{path}={value}" for value in kind.values)
        case kinds.EnumType():
            yield from (f"{path}={member.value}" for member in kind.cls)


def _keys(types: dict[str, Any]) -> Iterator[str]:

    for path, struct in types.items():
        yield from (line.removeprefix(".").replace(" .", " ") for line in key_lines(path, kinds.type_info(struct)))


def job_keys() -> Iterator[str]:
    from fog_learning.core.registry import METHODS
    from fog_learning.job.objectives import OBJECTIVES
    from fog_learning.job.registry_model import RegisteredModel
    from fog_learning.job.sections import JobFile
    from fog_learning.models import MODELS, NON_ZOO_MODELS, check_model
    from fog_learning.models.exits import ExitKeys

    sections = {
        f"method[{name}]": METHODS[name].plan for name in METHODS if METHODS._targets[name].startswith("fog_learning.")
    }
    sections |= {f"model[{name}]": entry.parameters for name, entry in (MODELS | NON_ZOO_MODELS).items()}
    yield from sections
    yield from _keys({"": JobFile, "model": ExitKeys, **sections})
    yield from _keys({"model": RegisteredModel})
    yield from (f"placement.objective={name}" for name in OBJECTIVES)
    # These keys have no struct.
    for section in (
        {"name": "mlp", "classes": 2, "input_shape": [4], "weights": "w"},
        {"import": "a:B", "arguments": {}},
        {"module": "a"},
    ):
        check_model(section)
        yield from (f"model.{key}" for key in section)


def configuration_keys() -> Iterator[str]:
    from fog_agent.shared.config import AgentConfig
    from fog_common.energy.model import READERS_WITHOUT_SENSOR, EnergyConfig
    from fog_common.energy.sensors import SENSORS
    from fog_common.wire.api.retraining import LoopFile
    from fog_coordinator.shell.config import CoordinatorConfig
    from fog_sim.faults import Schedule
    from fog_sim.links import Fleet
    from fog_sim.shape import Shape
    from foglearn.settings import Settings

    files = {
        "agent": AgentConfig,
        "coordinator": CoordinatorConfig,
        "fogctl": Settings,
        "links": Fleet,
        "topology": Shape,
        "faults": Schedule,
    }
    yield from _keys({f"{name} ": struct for name, struct in (files | {"loop": LoopFile}).items()})
    yield from (f"agent energy.reader={name}" for name in (EnergyConfig().reader, *READERS_WITHOUT_SENSOR, *SENSORS))


def routes() -> Iterator[str]:
    from fog_agent.daemon import metrics_page as agent
    from fog_agent.shared.http_config import HttpConfig
    from fog_agent.worker.http.routes import ENDPOINTS, InferenceApp
    from fog_coordinator.shell import metrics_page as coordinator
    from fogctl.web.operations import API_PREFIX, OPERATIONS

    with (
        mock.patch.object(agent, "PageServer") as agent_pages,
        mock.patch.object(coordinator, "PageServer") as coordinator_pages,
    ):
        agent.serve_metrics(mock.Mock(), mock.Mock())
        coordinator.MetricsPages(mock.Mock()).serve("127.0.0.1", 0)
    yield from (f"agent GET {path}" for path in agent_pages.call_args.args[2])
    yield from (f"coordinator GET {path}" for path in coordinator_pages.call_args.args[2])
    yield from (
        f"ui {method} {API_PREFIX}{name}" for name, operation in OPERATIONS.items() for method in operation.methods
    )
    with mock.patch("fog_agent.worker.http.routes.bearer_token", return_value=b"t"):
        serving = InferenceApp(mock.Mock(), HttpConfig())
    for path in ENDPOINTS:  # the reply to an unsupported method lists the allowed ones
        send = mock.AsyncMock()
        scope = {
            "path": path.format(model="m", version=1),
            "method": "TRACE",
            "headers": [(b"authorization", b"Bearer t")],
        }
        asyncio.run(serving(scope, mock.AsyncMock(), send))
        allowed = dict(send.call_args_list[0].args[0]["headers"])[b"allow"].decode()
        yield from (f"serving {method} {path}" for method in allowed.split(", "))


def metrics() -> Iterator[str]:
    from fog_common.telemetry.metrics import METRICS

    for metric in METRICS:
        yield f"{metric.name} {metric.kind}"
        yield from (f"{metric.name}{{{label}}}" for label in metric.labels)


EXTRACTORS: Final[dict[str, Callable[[], Iterator[str]]]] = {
    "commands": commands,
    "configuration": configuration_keys,
    "imports": surface_imports.imports,
    "job": job_keys,
    "json": surface_json.json_keys,
    "metrics": metrics,
    "routes": routes,
}
"""For each file of the record, the function that yields its lines for today's code."""


def recorded_lines(kind: str) -> list[str]:
    return (RECORD_DIR / f"{kind}.txt").read_text(encoding="utf-8").splitlines()


def vanished_lines(kind: str, current_lines: set[str]) -> list[str]:
    """Return the recorded lines that no longer hold. An import holds while it works, even if no page names it."""
    missing = [line for line in recorded_lines(kind) if line not in current_lines]
    if kind != "imports":
        return missing
    return [f"{line} ({reason})" for line in missing if (reason := surface_imports.breakage(line))]


def add_to_record(kind: str, lines: set[str]) -> list[str]:
    """Add lines to one file of the record, and return those that are new."""
    before = set(recorded_lines(kind))
    (RECORD_DIR / f"{kind}.txt").write_text("".join(f"{line}\n" for line in sorted(before | lines)), encoding="utf-8")
    return sorted(lines - before)


if __name__ == "__main__":
    for name, extract in EXTRACTORS.items():
        for added in add_to_record(name, set(extract())):
            print(f"{name}: + {added}")  # noqa: T201

"""Writes the `--help` of fogctl's commands and groups, as plain text of at most 80 columns."""

from __future__ import annotations

import inspect
import shutil
import textwrap
from collections.abc import Iterator, Sequence
from typing import Any, Final

from fog_common.cli.conversions import LightCommand

MAX_COLUMNS: Final = 80
MAX_TERM_COLUMNS: Final = 22
"""A longer option gets a line of its own above its description."""
CONNECTION_OPTIONS: Final = "Connection"
"""The `rich_help_panel` of the options for reaching the coordinator."""
RARE_OPTIONS: Final = {
    "broker init": "--site --address --password-port --insecure --close-plain --rabbitmq",
    "data stats": "--format --min-rows --at-most",
    "demo": "--name --set --seed --sites --unequal --details --allow-model",
    "infer": "--id --deadline --format",
    "model export": "--set --at-most --project --key --unsigned",
    "model push": "--module --factory --key --unsigned --trained-on --scale --model --weights",
    "predict": "--node --allow-model --project --trained-on --scale --model --password-file --boxes --image --classes",
    "rollout": "--job --min-requests --min-agreement --max-slowdown --max-more-errors --load-timeout --breaking "
    "--at-most --gate --min-labels --significance",
    "serve": "--precision --cut --via --objective --activations --exits --exit-loss --name --set --at-most",
    "sim": "--name --topology --level --faults --trace --parallel --limit --allow-model --details",
    "submit": "--token --at-most --key --unsigned",
    "sweep": "--topology --links --local --allow-model",
    "train": "--set --at-most --details",
    "ui": "--host --token-file --tls-cert --tls-key",
}
"""For the commands with many options, those that follow the everyday ones under "More options"."""


class LeafCommand(LightCommand):
    """A command without subcommands."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write(command_help(self, ctx))


def command_help(command: Any, context: Any) -> str:
    """Return the help of a command: its arguments, its everyday options, and then the other options."""
    parameters = command.get_params(context)
    arguments = [parameter for parameter in parameters if parameter.param_type_name == "argument"]
    rare_options = RARE_OPTIONS.get(context.command_path.partition(" ")[2], "").split()
    sections: dict[str, list[tuple[str, str]]] = {
        "Arguments": [(_argument_term(argument), argument.help or "") for argument in arguments],
        "Options": [],
        "More options": [],
        CONNECTION_OPTIONS: [],
    }
    for option in parameters:
        if option not in arguments:
            is_rare = option.opts[0] in rare_options or (bool(rare_options) and option.opts[0] == "--debug")
            heading = "More options" if is_rare else getattr(option, "rich_help_panel", None) or "Options"
            sections.setdefault(heading, []).append((_option_term(option), _option_text(option)))
    usage = " ".join([context.command_path, *map(_argument_term, arguments), "[OPTIONS]"])
    return _page(usage, command, sections)


def group_help(group: Any, context: Any) -> str:
    """Return the help of a group such as `fogctl job`, with the first paragraph of each command's."""
    rows = [(name, _paragraphs(command.help)[0]) for name, command in group.commands.items()]
    page = _page(f"{context.command_path} COMMAND [ARGS]...", group, {"Commands": rows})
    return f"{page}\n\n`{context.command_path} COMMAND --help` shows a command's options."


def _argument_term(argument: Any) -> str:
    term = str(argument.metavar or argument.name.upper())
    return term if argument.required or term.startswith("[") else f"[{term}]"


def _option_term(option: Any) -> str:
    names = ", ".join([*option.opts, *option.secondary_opts])
    return names if option.is_flag else f"{names} {option.metavar or _placeholder(option)}"


def _placeholder(option: Any) -> str:
    """Name the value of an option that has no metavar, by its choices or its type."""
    if hasattr(option, "type_descriptor"):
        choices, type_name = option.type_descriptor.choices, str(option.type_descriptor.annotation)
    else:  # versions of typer that build on click
        choices, type_name = getattr(option.type, "choices", None), option.type.name
    if choices:
        return "|".join(str(getattr(choice, "value", choice)) for choice in choices)
    return "N" if "int" in type_name else "NUMBER" if "float" in type_name else "VALUE"


def _option_text(option: Any) -> str:
    text = option.help or ""
    if option.required:
        text += " Required."
    elif option.default and not option.is_flag and "default" not in text.lower():
        default = getattr(option.default, "value", option.default)
        text += f" Default: {f'{default:g}' if isinstance(default, float) else default}."
    return f"{text} Or set ${option.envvar}." if option.envvar else text


def _paragraphs(text: str | None) -> list[str]:
    return [" ".join(paragraph.split()) for paragraph in inspect.cleandoc(text or "").split("\n\n")]


def _page(usage: str, command: Any, sections: dict[str, list[tuple[str, str]]]) -> str:
    width = max(50, min(MAX_COLUMNS, shutil.get_terminal_size().columns))
    blocks = [_wrap(paragraph, width) for paragraph in (f"Usage: {usage}", *_paragraphs(command.help))]
    blocks += [[f"{heading}:", *_rows(rows, width)] for heading, rows in sections.items() if rows]
    blocks += [_wrap(paragraph, width) for paragraph in _paragraphs(command.epilog)]
    return "\n\n".join("\n".join(block) for block in blocks if block)


def _rows(rows: Sequence[tuple[str, str]], width: int) -> Iterator[str]:
    term_width = max((len(term) for term, _ in rows if len(term) <= MAX_TERM_COLUMNS), default=MAX_TERM_COLUMNS)
    for term, text in rows:
        lines = _wrap(text, width - term_width - 4)
        first_line = lines.pop(0) if lines and len(term) <= term_width else ""
        yield f"  {term:{term_width}}  {first_line}".rstrip()
        yield from (" " * (term_width + 4) + line for line in lines)


def _wrap(text: str, width: int) -> list[str]:
    return textwrap.wrap(text, width, break_on_hyphens=False)

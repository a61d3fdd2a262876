"""Carries out one command on many nodes, jobs or versions: shows the plan, asks, and reports on each of them.

The coordinator gets one ordinary request after the other. That stays below its rate limit, and gives each change
its own entry in the audit log.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Final, Literal

import msgspec
import typer
from msgspec import Struct

from fog_common.errors import ConfigError, FogError, Refused, Unreachable
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.text import format_count, format_list
from fogctl.show.output import Output

DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Show what would be done, and change nothing.")]
Outcome = Literal["planned", "done", "left", "failed"]
Action = Callable[[str], tuple[Struct, str]]
"""Carries out the command for one name, and returns the coordinator's reply and the text for a person."""
_ERROR_TYPES: Final = {error.exit_code: error for error in (ConfigError, Unreachable, Refused)}


class Item(Struct, frozen=True):
    """What has become of one node, job or version. It is an entry of `items` in the JSON."""

    name: str
    outcome: Outcome
    message: str
    exit_code: int = 0
    result: dict[str, Any] | None = None
    """What the command prints with --json if it is given this name alone."""

    @property
    def line(self) -> str:
        prefix = {"left": "left, because ", "failed": "failed: "}.get(self.outcome, "")
        return f"{self.name}: {prefix}{self.message}"


class Batch:
    """The plan of a command, which is filled with `plan`, `skip`, `leave` and `fail`, and then confirmed and run.

    `noun` says what the names stand for. `by_selector` is false if the user has spelt out each name.
    """

    def __init__(self, out: Output, noun: str, by_selector: bool) -> None:
        self._out = out
        self._noun = noun
        self.by_selector = by_selector
        self.remarks: list[str] = []
        """What the user must not miss. It is shown below the plan, whose start may have scrolled away."""
        self._items: dict[str, Item] = {}

    @property
    def planned(self) -> list[str]:
        return [item.name for item in self._with_outcome("planned")]

    def plan(self, name: str, message: str) -> None:
        self._items[name] = Item(name, "planned", message)

    def skip(self, name: str, reason: str) -> None:
        self._items[name] = Item(name, "left", reason)

    def leave(self, name: str, reason: str) -> None:
        """Keep the command away from a name. That counts as a failure only if the user has spelt it out."""
        if self.by_selector:
            self.skip(name, reason)
        else:
            self.fail(name, Refused(reason))

    def fail(self, name: str, error: FogError) -> None:
        self._items[name] = Item(name, "failed", str(error), error.exit_code)

    def show_plan(self) -> None:
        """Print the result of a dry run. Raises FogError if the command would fail for some names."""
        self._print(*self._items.values())
        for remark in self.remarks:
            self._out.note(remark)
        self._finish(f"dry run: {self._count_text(len(self.planned))} would change")

    def confirm(self, verb: str, needs_yes: bool) -> bool:
        """Show the plan and ask, if there is a terminal. Return whether the user has agreed there.

        Raises:
            Refused: There is no terminal, and the command `needs_yes` to go on without one.
            typer.Abort: The user has said no.
        """
        can_ask = self._out.can_ask
        if not self.planned or not (can_ask or needs_yes):
            return False
        for line in (*(item.line for item in self._items.values()), *self.remarks):
            self._out.note(line)
        count_text = self._count_text(len(self.planned))
        if not can_ask:
            raise self._with_items(Refused(f"this would {verb} {count_text} ({format_list(self.planned)}); add --yes"))
        return typer.confirm(f"{verb.capitalize()} {count_text}?", abort=True, err=True)

    def run(self, action: Action) -> None:
        """Carry out the plan, and print each outcome as it comes. Raises FogError at the end if anything has failed."""
        is_reachable = True
        for name in self.planned:
            if not is_reachable:  # each further request would wait for the whole timeout
                self.fail(name, Unreachable("not tried, because the coordinator has stopped answering"))
                continue
            try:
                reply, message = action(name)
            except FogError as error:
                self.fail(name, error)
                is_reachable = not isinstance(error, Unreachable)
            else:
                self._items[name] = Item(name, "done", message, result=reply_to_json(reply))
                self._print(self._items[name])
        self._print(*self._with_outcome("left"), *self._with_outcome("failed"))
        self._finish(f"{self._count_text(len(self._with_outcome('done')))} done")

    def _finish(self, summary: str) -> None:
        if left := self._with_outcome("left"):
            summary += f", {len(left)} left"
        if failed := self._with_outcome("failed"):
            exit_codes = {item.exit_code for item in failed}
            error_type = _ERROR_TYPES.get(exit_codes.pop(), FogError) if len(exit_codes) == 1 else FogError
            names = format_list([item.name for item in failed])
            raise self._with_items(error_type(f"{summary}, {len(failed)} failed: {names}"))
        self._out.result(self._data(), [summary])

    def _with_outcome(self, outcome: Outcome) -> list[Item]:
        return [item for item in self._items.values() if item.outcome == outcome]

    def _print(self, *items: Item) -> None:
        if not self._out.json:
            self._out.result(None, [item.line for item in items])

    def _count_text(self, count: int) -> str:
        return format_count(count, self._noun)

    def _data(self) -> dict[str, Any]:
        return {"items": msgspec.to_builtins(list(self._items.values()))}

    def _with_items(self, error: FogError) -> FogError:
        """Let the error's JSON tell of each name."""
        error.details = self._data()  # type: ignore[attr-defined]
        return error

"""fogctl sanitises text from other nodes before printing it."""

from __future__ import annotations

import io
import json

import pytest
from rich.console import Console

from fog_common.wire.api.fleet import TreeEntry
from fogctl.show import draw
from fogctl.show.output import Output, safe_rich_text

HOSTILE = "pi-1\x1b[2J\x1b]0;title\x07\nerror: forged\r\u202e"


def test_no_control_character_reaches_a_terminal_or_a_pipe(capsys: pytest.CaptureFixture[str]) -> None:
    out = Output()
    out.result({}, [f"  problem: {HOSTILE}"])
    out.table({}, ("node",), [(HOSTILE,), ("pi-2",)], "none")
    out.note(HOSTILE)
    out.error(ValueError(HOSTILE), 1)
    printed = capsys.readouterr()
    lines = [*printed.out.splitlines(), *printed.err.splitlines()]
    assert len(lines) == 1 + 3 + 1 + 1
    assert all(line.isprintable() for line in lines)


def test_a_traceback_for_debugging_is_printable_too(capsys: pytest.CaptureFixture[str]) -> None:
    Output(debug=True).error(ValueError(HOSTILE), 1)
    assert all(line.isprintable() for line in capsys.readouterr().err.splitlines())


def test_rich_gets_no_control_character() -> None:
    stream = io.StringIO()
    Console(file=stream, force_terminal=True, width=200, color_system=None).print(safe_rich_text(HOSTILE))
    assert stream.getvalue().rstrip("\n").isprintable()


def test_json_output_is_neither_sanitised_nor_truncated(capsys: pytest.CaptureFixture[str]) -> None:
    Output(json=True).result({"node": HOSTILE, "long": "x" * 10_000})
    assert json.loads(capsys.readouterr().out)["data"] == {"node": HOSTILE, "long": "x" * 10_000}


def test_pictures_hold_no_control_character() -> None:
    entry = TreeEntry(id=HOSTILE, parent=None, role="", node=HOSTILE, site=HOSTILE, tier="edge", state=HOSTILE)
    for picture in (draw.render_svg([entry], HOSTILE), draw.render_dot([entry], HOSTILE)):
        assert all(line.isprintable() for line in picture.splitlines())

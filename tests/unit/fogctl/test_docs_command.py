"""`fogctl docs` lists and prints the pages of the manual."""

from __future__ import annotations

import json

import pytest

from fogctl.app import run
from foglearn import manual
from support.pages import DOCS


def test_every_listed_page_is_found_by_its_name(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["docs", "--json"]) == 0
    listed = {row["page"]: row["title"] for row in json.loads(capsys.readouterr().out)["data"]["pages"]}
    assert listed["tutorials/first-job"] == "Your first job" and all(listed.values())
    assert [manual.find_page(name) for name in listed] == list(listed)


@pytest.mark.parametrize("name", ["tls", "TLS", "how-to/tls", "../how-to/tls.md#revoke-a-node", "docs/how-to/tls.md"])
def test_a_pipe_gets_the_markdown(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["docs", name]) == 0
    assert capsys.readouterr().out == (DOCS / "how-to/tls.md").read_text(encoding="utf-8")


def test_a_terminal_gets_the_rendered_page(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fogctl.show.output.Output.is_interactive", True)
    assert run(["docs", "methods"]) == 0
    printed = capsys.readouterr().out
    assert "Choose a method" in printed and "|---" not in printed


@pytest.mark.parametrize(
    ("name", "hint"),
    [
        ("backup", "lists all pages"),
        ("straggler", "did you mean how-to/stragglers"),
        ("../README", "lists all"),
        ("", "lists all"),
    ],
)
def test_an_unknown_page_is_refused_with_a_hint(name: str, hint: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["docs", name]) == 2
    assert hint in capsys.readouterr().err

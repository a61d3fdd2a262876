"""`fogctl docs` lists, prints and searches the pages of the manual."""

from __future__ import annotations

import json

import pytest

from fogctl.app import run
from foglearn import manual
from foglearn.manual_search import PageMatch, SectionMatch, search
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


PAGES = {
    "design/why": "# Why keys\n\nRevoking a node needs a list.\n",
    "how-to/keys": (
        "# Keys\n\nA node has a key.\n\n## Revoke a node\n\nFirst of all.\nIt is [revoked](tls.md) for `good`.\n"
        "```sh\n# no heading\n```\n"
    ),
    "how-to/train": "# Train\n\nEach node trains.\n",
}


@pytest.mark.parametrize("query", ["revoke node", "How do I REVOKE nodes?", "rewoke node"])
def test_the_best_page_comes_first_with_its_heading_and_a_line(query: str) -> None:
    matches = search(query, PAGES)
    assert [match.page for match in matches] == ["how-to/keys", "design/why", "how-to/train"]
    assert matches[0] == PageMatch("how-to/keys", "Keys", (SectionMatch("Revoke a node", "It is revoked for good."),))


def test_a_comment_in_code_is_no_heading_and_a_link_is_no_text() -> None:
    assert search("heading", PAGES)[0].sections == (SectionMatch("Revoke a node", "# no heading"),)
    assert search("tls", PAGES) == []


@pytest.mark.parametrize(
    ("query", "page"),
    [
        ("straggler", "how-to/stragglers"),
        ("revoke stolen node", "how-to/tls"),
        ("raspbery pi", "how-to/boards"),
        ("how do I add a camera", "how-to/cameras"),
        ("excel", "how-to/tables"),
    ],
)
def test_words_search_the_manual(query: str, page: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["docs", *query.split()]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith(f"{page}: ") and lines[-1] == f"Read one with `fogctl docs {page}`."


@pytest.mark.parametrize("query", ["xyzzy", "", "(*"])
def test_a_search_without_a_match_is_refused_with_a_hint(query: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["docs", query]) == 2
    assert "lists all pages" in capsys.readouterr().err

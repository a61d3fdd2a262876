"""`fogctl docs`: search and read the manual in a terminal."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import msgspec

from fog_common.errors import ConfigError
from fogctl.session import Session, argument
from fogctl.show.output import Output


def docs(
    session: Session,
    words: list[str] | None = argument(
        "[WORDS...]",
        "Words to search for, or a page such as tls or how-to/tls. Without any, all pages are listed.",
        default=None,
    ),
) -> None:
    """Search and read the manual, which comes with the package."""
    from foglearn import manual

    files = manual.pages()
    if not words:
        rows = [(name, manual.page_title(file)) for name, file in files.items()]
        # The arguments are the output for --json, the column titles, the rows, and the text for an empty table.
        session.out.table(
            {"pages": [{"page": name, "title": title} for name, title in rows]},
            ("page", "title"),
            rows,
            "no pages are installed",
        )
        return
    name = manual.find_page(words[0]) if len(words) == 1 else None
    if name is None:
        _search(session.out, " ".join(words), files)
        return
    text = files[name].read_text(encoding="utf-8")
    if session.out.is_interactive:
        from rich.console import Console
        from rich.markdown import Markdown

        Console().print(Markdown(text, hyperlinks=False))
    else:
        session.out.result({"page": name, "text": text}, text.splitlines(), wrap=False)


def _search(out: Output, query: str, files: Mapping[str, Path]) -> None:
    from foglearn.manual_search import search

    matches = search(query, {name: file.read_text(encoding="utf-8") for name, file in files.items()})
    if not matches:
        raise ConfigError(f"the manual has nothing on {query!r}; try other words, or `fogctl docs` lists all pages")
    lines = []
    for match in matches:
        lines.append(f"{match.page}: {match.title}")
        for section in match.sections:
            if section.heading != match.title:
                lines.append(f"  {section.heading}")
            if section.line:
                lines.append(f"    {section.line}")
        lines.append("")
    out.result({"matches": msgspec.to_builtins(matches)}, [*lines, f"Read one with `fogctl docs {matches[0].page}`."])

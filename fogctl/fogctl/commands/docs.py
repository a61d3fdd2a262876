"""`fogctl docs`: read the manual in a terminal."""

from __future__ import annotations

from typing import Annotated

import typer

from fogctl.session import Session


def docs(
    session: Session,
    page: Annotated[
        str | None,
        typer.Argument(metavar="[PAGE]", help="A page such as tls or how-to/tls. Without it, all pages are listed."),
    ] = None,
) -> None:
    """Read the manual, which comes with the package."""
    from foglearn import manual

    files = manual.pages()
    if page is None:
        rows = [(name, manual.page_title(file)) for name, file in files.items()]
        # The arguments are the output for --json, the column titles, the rows, and the text for an empty table.
        session.out.table(
            {"pages": [{"page": name, "title": title} for name, title in rows]},
            ("page", "title"),
            rows,
            "no pages are installed",
        )
        return
    name = manual.find_page(page)
    text = files[name].read_text(encoding="utf-8")
    if session.out.is_interactive:
        from rich.console import Console
        from rich.markdown import Markdown

        Console().print(Markdown(text, hyperlinks=False))
    else:
        session.out.result({"page": name, "text": text}, text.splitlines(), wrap=False)

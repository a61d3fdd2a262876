"""Draws a terminal's output as an SVG picture.

For example: `fogctl top --once | python -m tools.screenshot "fogctl top" > docs/top.svg`.
"""

from __future__ import annotations

import io
import re
import sys

from rich.console import Console
from rich.text import Text

if __name__ == "__main__":
    screen = Text.from_ansi(sys.stdin.read().rstrip())
    console = Console(record=True, file=io.StringIO(), width=max(line.cell_len for line in screen.split()))
    console.print(screen)
    picture = console.export_svg(title=sys.argv[1], unique_id="screen")
    # Remove the font declarations, because a viewer would load those fonts from the web.
    sys.stdout.write(re.sub(r"\s*@font-face \{.*?\}", "", picture, flags=re.DOTALL))

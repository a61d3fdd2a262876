"""Programs that build the docs.

`reference` writes the reference pages, and `plots` draws the plots. `make docs` runs both.
"""

from pathlib import Path
from typing import Final

DOCS: Final = Path(__file__).resolve().parents[1] / "docs"

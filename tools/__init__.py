"""Programs that build the docs.

`reference` writes the reference pages, and `plots` draws the plots. `make docs` runs both. `alarms_screenshot` makes the
README's picture.
"""

from pathlib import Path
from typing import Final

DOCS: Final = Path(__file__).resolve().parents[1] / "docs"

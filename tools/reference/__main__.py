"""Write the generated pages into docs/reference."""

from tools import DOCS
from tools.reference import pages

for name, text in pages().items():
    (DOCS / "reference" / name).write_text(text, encoding="utf-8")

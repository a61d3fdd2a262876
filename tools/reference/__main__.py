"""Write the generated pages into docs/reference, or with --check fail if one is out of date."""

import sys

from tools import DOCS
from tools.reference import pages

for name, text in pages().items():
    file = DOCS / "reference" / name
    if sys.argv[1:] != ["--check"]:
        file.write_text(text, encoding="utf-8")
    elif file.read_text(encoding="utf-8") != text:
        sys.exit(f"docs/reference/{name} is out of date; run `make docs` and commit the result")

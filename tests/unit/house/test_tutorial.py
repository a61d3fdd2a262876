"""The tutorial shows the example's files as they are."""

from __future__ import annotations

import difflib
from typing import Final

from support.paths import ROOT

PHOTOS: Final = ROOT / "examples" / "photos"
MAX_LINES: Final = 15


def test_the_diff_is_that_of_the_two_scripts_and_is_short() -> None:
    page = (ROOT / "docs/tutorials/own-code.md").read_text()
    plain, federated = ((PHOTOS / name).read_text().splitlines() for name in ("plain.py", "federated.py"))
    diff = list(difflib.unified_diff(plain, federated, "plain.py", "federated.py", n=1, lineterm=""))
    shown = page.partition("```diff\n")[2].partition("```")[0]
    assert shown.splitlines() == [line.rstrip() for line in diff]
    added = sum(line.startswith("+") for line in diff[2:])
    assert added <= MAX_LINES and f"adding or changing {added} lines" in page
    assert f"```yaml\n{(PHOTOS / 'job.yaml').read_text()}```" in page

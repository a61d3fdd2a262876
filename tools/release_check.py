"""`make release-check`: run each tier of tests, a target of the Makefile, on the commit that is checked out, and print
one table.

Results and logs are kept in build/release-check/COMMIT. A further run on that commit repeats only the tiers that have
not passed.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, Literal

RESULTS_FOLDER: Final = Path("build/release-check")
_NOT_INHERITED: Final = ("MAKEFLAGS", "MFLAGS", "MAKELEVEL", "ARGS", "TESTS", "PYTEST_ADDOPTS")
"""Variables that could make a tier run fewer tests, or ignore its errors."""
_PYTEST_SUMMARY: Final = re.compile(r"(\d+ [a-z]+(?:, \d+ [a-z]+)*) in \d+\.\d+s")
_COUNTED_OUTCOMES: Final = ("passed", "failed", "error", "errors", "skipped")

Outcome = Literal["passed", "failed", "skipped"]


class TreeChanged(Exception):
    """The files are not those of the commit that is being checked."""


@dataclass(frozen=True)
class TierResult:
    """One finished run of a tier."""

    outcome: Outcome
    duration_s: float
    tests: str
    """Such as `12 passed, 1 skipped`; empty for a tier that does not run pytest."""
    log: str


def parse_outcome(exit_code: int, output: str) -> tuple[Outcome, str]:
    """Return a tier's outcome and its test counts. It is `skipped` if any of its pytest runs skipped every test."""
    runs = [
        Counter({outcome: int(count) for count, outcome in map(str.split, summary.split(", "))})
        for summary in _PYTEST_SUMMARY.findall(output)
    ]
    total = sum(runs, Counter[str]())
    tests = ", ".join(f"{total[outcome]} {outcome}" for outcome in _COUNTED_OUTCOMES if total[outcome])
    if exit_code != 0:
        return "failed", tests
    if any(run["skipped"] and not run["passed"] for run in runs):
        return "skipped", tests
    return "passed", tests


def run_tier(tier: str, folder: Path) -> TierResult:
    """Run `make TIER`, with its output in a new log in the folder."""
    attempt = len(list(folder.glob(f"{tier}.*.log"))) + 1
    log = folder / f"{tier}.{attempt}.log"
    _report(f"make {tier} > {log}")
    # With CI set, a test fails instead of being skipped when a server is not installed.
    environment = {name: value for name, value in os.environ.items() if name not in _NOT_INHERITED} | {
        "CI": "true",
        "PY_COLORS": "0",
    }
    started = time.monotonic()
    with log.open("wb") as output:
        exit_code = subprocess.call(
            ["make", tier], stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=environment
        )
    outcome, tests = parse_outcome(exit_code, log.read_text(encoding="utf-8", errors="replace"))
    return TierResult(outcome, time.monotonic() - started, tests, str(log))


def run_tiers(tiers: Sequence[str], commit: str) -> None:
    """Run the tiers that have not passed on this commit, and store each result as soon as it is known.

    Raises:
        TreeChanged: The files changed while a tier ran. Its result is dropped, because it says nothing about the
            commit.
    """
    (RESULTS_FOLDER / commit).mkdir(parents=True, exist_ok=True)
    for tier in tiers:
        if _has_passed(stored_result(tier, commit)):
            continue
        result = run_tier(tier, RESULTS_FOLDER / commit)
        if (current_commit := clean_commit()) != commit:
            raise TreeChanged(f"the checkout has moved from {commit} to {current_commit}; run the check again")
        temp_file = RESULTS_FOLDER / commit / f"{tier}.tmp"
        temp_file.write_text(json.dumps(asdict(result)), encoding="utf-8")
        temp_file.replace(temp_file.with_suffix(".json"))
        _report(f"{tier}: {result.outcome}")


def stored_result(tier: str, commit: str) -> TierResult | None:
    """Return the result of the tier's last finished run on this commit, or None if there is none."""
    file = RESULTS_FOLDER / commit / f"{tier}.json"
    return TierResult(**json.loads(file.read_text(encoding="utf-8"))) if file.exists() else None


def clean_commit() -> str:
    """Return the commit that is checked out.

    Raises:
        TreeChanged: A file differs from that commit, or is new and not ignored.
    """
    if changes := _git("status", "--porcelain", "--untracked-files=normal"):
        raise TreeChanged(
            f"these files differ from the commit; commit or remove them, and run the check again:\n{changes}"
        )
    return _git("rev-parse", "HEAD")[:12]


def results_table(results: Mapping[str, TierResult | None]) -> str:
    """Return a row for each tier, in aligned columns."""
    rows = [("tier", "result", "minutes", "tests", "log")]
    for tier, result in results.items():
        if result is None:
            rows.append((tier, "not run", "", "", ""))
        else:
            rows.append((tier, result.outcome, f"{result.duration_s / 60:.1f}", result.tests, result.log))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)


def main(arguments: Sequence[str] | None = None) -> int:
    """Check the working directory, and return the exit code.

    It is 0 if all tiers have passed, 2 if the files differ from their commit at the start, and otherwise 1.
    """
    parser = argparse.ArgumentParser(prog="python -m tools.release_check", description=__doc__)
    parser.add_argument("tiers", nargs="+", metavar="TIER", help="a target of the Makefile")
    tiers = parser.parse_args(arguments).tiers
    try:
        commit = clean_commit()
    except TreeChanged as error:
        _report(str(error))
        return 2
    except subprocess.CalledProcessError:
        _report("results are kept for each commit, so run the check in a clone of the repository")
        return 2
    try:
        run_tiers(tiers, commit)
    except TreeChanged as error:
        _report(f"stopped: {error}")
    except KeyboardInterrupt:
        _report("interrupted; run the check again to go on")
    results = {tier: stored_result(tier, commit) for tier in tiers}
    passed = sum(map(_has_passed, results.values()))
    sys.stdout.write(f"{results_table(results)}\n\n{passed} of {len(results)} tiers passed on commit {commit}\n")
    return 0 if passed == len(results) else 1


def _has_passed(result: TierResult | None) -> bool:
    return result is not None and result.outcome == "passed"


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], stdout=subprocess.PIPE, text=True, check=True).stdout.rstrip()


def _report(text: str) -> None:
    sys.stderr.write(f"release-check: {text}\n")


if __name__ == "__main__":
    sys.exit(main())

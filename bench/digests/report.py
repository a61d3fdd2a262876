"""The command line of `python -m bench.digests`, which checks that a change does not alter trained weights.

It runs small seeded jobs with the working tree, and prints a digest (a hash) of each job's final models. With `--base`,
it also runs them with the source tree of that commit, and gives a verdict on each job. A job's models are the shared
one and, for some methods, a personalised one for each node.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from bench.digests.jobs import JOBS, TIMING_DEPENDENT_JOBS, spec_of
from bench.digests.trees import ROOT, Outcome, extract_commit, run

EQUAL, DIFFERENT, FAILED, NOT_COMPARED = "equal", "DIFFERENT", "FAILED", "not compared"
SHORT_DIGEST_CHARS: Final = 12
"""The number of hex digits of a digest that the comparison table shows."""


def compare(current: Outcome, base: Outcome) -> tuple[str, str]:
    """Return the verdict on one job, and its reason."""
    if current.error:
        return FAILED, current.error
    if base.error:
        return NOT_COMPARED, f"the base cannot run it: {base.error}"
    current_digests, base_digests = current.digests, base.digests
    if len(current_digests) != len(base_digests):
        return DIFFERENT, f"{len(current.personalised)} personalised models, the base has {len(base.personalised)}"
    shared_differs, *personalised_differ = (
        one != other for one, other in zip(current_digests, base_digests, strict=True)
    )
    differences = []
    if shared_differs:
        differences.append("the shared model")
    if any(personalised_differ):
        differences.append(f"{sum(personalised_differ)} of {len(personalised_differ)} personalised models")
    verdict = DIFFERENT if differences else EQUAL
    return verdict, " and ".join(differences)


def has_passed(verdicts: Sequence[str]) -> bool:
    """Tell whether some jobs were compared, and none differs or fails in this tree."""
    return EQUAL in verdicts and not {DIFFERENT, FAILED} & set(verdicts)


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the digests, or their comparison with a commit; return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m bench.digests", description="Digests of the weights of small seeded jobs."
    )
    parser.add_argument(
        "--base",
        metavar="COMMIT",
        help="run the jobs with that commit too; exit 1 if a job differs, or fails in this tree",
    )
    parser.add_argument(
        "--live", action="store_true", help="a fleet of processes over a broker, in place of the simulator"
    )
    parser.add_argument("--json", action="store_true", help="one JSON object: name -> rounds and digest")
    parser.add_argument("--only", nargs="+", choices=list(JOBS), metavar="NAME", help=", ".join(JOBS))
    options = parser.parse_args(arguments)
    default_names = [name for name in JOBS if not (options.live and name in TIMING_DEPENDENT_JOBS)]
    names = list(dict.fromkeys(options.only or default_names))
    started_at = time.perf_counter()
    with tempfile.TemporaryDirectory(prefix="foglearn-base-") as folder, ThreadPoolExecutor() as pool:
        trees = [ROOT]
        if options.base is not None:
            try:
                extract_commit(options.base, Path(folder))
            except ValueError as error:
                parser.error(f"--base {options.base}: {error}")
            trees.append(Path(folder))
        base_text = "" if options.base is None else f" and with {options.base}"
        sys.stderr.write(f"{len(names)} jobs with this tree{base_text} …\n")
        current, *bases = pool.map(lambda tree: run(tree, names, options.live), trees)
    rows = {name: _make_row(name, current[name], bases[0][name] if bases else None) for name in names}
    output = json.dumps(rows, indent=1) if options.json else "\n".join(_format_table(rows, bool(bases)))
    sys.stdout.write(output + "\n")
    verdicts = [row.get("verdict", FAILED if row["error"] else "ran") for row in rows.values()]
    summary = ", ".join(f"{count} {verdict}" for verdict, count in Counter(verdicts).items())
    sys.stderr.write(f"{summary}; {time.perf_counter() - started_at:.0f} s\n")
    passed = has_passed(verdicts) if bases else FAILED not in verdicts
    return 0 if passed else 1


def _make_row(name: str, current: Outcome, base: Outcome | None) -> dict[str, Any]:
    """Return a job's row of the table, which is also its entry in the JSON output. `why` explains the verdict."""
    spec = spec_of(name)
    row = {
        "method": spec["method"]["name"],
        "rounds": spec["train"]["rounds"],
        "digest": current.digest,
        "error": current.error,
    }
    row["models"] = (1 if current.shared else 0) + len(current.personalised)
    if base is not None:
        row["base"] = base.digest
        row["verdict"], row["why"] = compare(current, base)
    return row


def _format_table(rows: Mapping[str, Mapping[str, Any]], compared: bool) -> list[str]:
    width = max(len(name) for name in ("job", *rows))
    if not compared:
        return [
            f"{name:{width}} {row['method']:13} {row['rounds']:3} {row['digest'] or f'{FAILED}: ' + row['error']}"
            for name, row in rows.items()
        ]
    lines = [f"{'job':{width}}  {'method':13}  models  {'this tree':{SHORT_DIGEST_CHARS}}  base"]
    for name, row in rows.items():
        digests = "  ".join(
            f"{row[side][:SHORT_DIGEST_CHARS] or '-':{SHORT_DIGEST_CHARS}}" for side in ("digest", "base")
        )
        verdict = f"{row['verdict']}: {row['why']}" if row["why"] else row["verdict"]
        lines.append(f"{name:{width}}  {row['method']:13}  {row['models']:6}  {digests}  {verdict}")
    return lines

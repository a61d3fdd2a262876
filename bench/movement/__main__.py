"""Measures how fast the data movement of network-aware learning (Tu et al. 2020) is planned.

    python -m bench.movement [--linear N...] [--convex N...]

A plan decides which node processes which training example. Without options, this prints the time and memory of our
solver. The options compare it with an interior-point solver on N nodes, where the cost of the model's error is linear
or convex in the number of examples.
"""

from __future__ import annotations

import argparse
import sys

from bench.bounds import format_table
from bench.movement import scale


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench.movement", description="Planning which node processes which datapoint."
    )
    parser.add_argument(
        "--linear", type=int, nargs="+", metavar="N", help="compare with HiGHS' interior point at so many nodes, rising"
    )
    parser.add_argument(
        "--convex",
        type=int,
        nargs="+",
        metavar="N",
        help="compare with Clarabel (pip install clarabel), convex error cost",
    )
    options = parser.parse_args()
    if not (options.linear or options.convex):
        sys.stdout.write(format_table(scale.measure()))
    if options.linear:
        sys.stdout.write(format_table({"plan_linear_ratio": scale.solver_ratio("linear", options.linear)}))
    if options.convex:
        sys.stdout.write(format_table({"plan_convex_ratio": scale.solver_ratio("sqrt", options.convex)}))
    return 0


if __name__ == "__main__":
    sys.exit(main())

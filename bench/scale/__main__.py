"""Measures how the coordinator's costs grow with the fleet, and prints Markdown tables: `python -m bench.scale PART`.

The nodes are stand-in agents, which behave like real ones but do not train. The parts `core` and `tables` run the
coordinator's logic in virtual time, and measure its CPU time and the messages that assign tasks to nodes. `live` and
`live-job` run a real coordinator and broker.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Mapping
from typing import Final

from bench.scale import core, live

PARTS: Final[dict[str, Callable[[int, str], dict[str, float]]]] = {
    "core": core.measure_cpu,
    "tables": core.measure_desired_messages,
    "live": live.measure_idle,
    "live-job": live.measure_with_job,
}


def markdown(title: str, columns: Mapping[int, Mapping[str, float]]) -> str:
    """Return a table with a column for each fleet size. `columns` maps a number of nodes to its values by name."""
    rows = [[title, *(f"{_format_number(nodes)} nodes" for nodes in columns)], ["---", *["---:"] * len(columns)]]
    rows += [
        [name, *(_format_number(column[name]) for column in columns.values())] for name in next(iter(columns.values()))
    ]
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def _format_number(value: float) -> str:
    return f"{value:,.0f}".replace(",", " ") if value >= 10 else f"{value:.2g}"


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench.scale", description="What the coordinator costs with thousands of stand-in agents."
    )
    parser.add_argument(
        "parts", nargs="+", choices=PARTS, help=" ".join(f"{name}: {part.__doc__}" for name, part in PARTS.items())
    )
    parser.add_argument(
        "--nodes",
        type=int,
        nargs="+",
        default=[250, 1000, 2500, 5000],
        metavar="N",
        help="sizes of the fleet (default: %(default)s)",
    )
    parser.add_argument(
        "--method",
        nargs="+",
        default=["fedavg"],
        choices=["fedavg", "fog", "gossip", "network_aware"],
        help="of the job (default: fedavg)",
    )
    options = parser.parse_args()
    if not all(2 <= nodes <= 10_000 for nodes in options.nodes):
        parser.error("--nodes: expected 2 to 10000")
    for part in options.parts:
        for method in options.method:
            title = "no job" if part == "live" else method
            columns = {nodes: PARTS[part](nodes, method) for nodes in options.nodes}
            sys.stdout.write(markdown(title, columns) + "\n")
            sys.stdout.flush()
    return 0


if __name__ == "__main__":
    sys.exit(main())

"""Measures some rows of the table, or all. The exit code is 1 if one has failed or has missed its bound."""

from __future__ import annotations

import argparse
import os
import sys
from functools import partial

from bench.__main__ import RESULTS_FOLDER, compile_sources, run_parts
from bench.commands.rows import ROWS
from bench.commands.table import measure

if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m bench.commands", description=__doc__)
    parser.add_argument("rows", nargs="*", choices=ROWS, metavar="ROW", help=", ".join(ROWS))
    parser.add_argument("--size", type=int, help="measure each row with only this size of input")
    options = parser.parse_args()
    os.environ.pop("FOGLEARN_DATA", None)  # a starting agent would read every data set there
    compile_sources()
    sys.exit(run_parts({"commands": partial(measure, options.rows, options.size)}, RESULTS_FOLDER / "commands.json"))

"""`fogctl data list` lists the data sets of the fleet, and `fogctl data stats` shows statistics of one of them.

For statistics the nodes are asked in two rounds: first for a summary of each column, then for counts in common
histogram bins. The other commands of `fogctl data` are in `recordings.py`.
"""

from __future__ import annotations

from typing import Any

import typer

from fog_common.errors import ConfigError
from fog_common.wire.data.data_stats import MIN_REPORTED_COUNT, MIN_ROWS
from fogctl.commands import recordings
from fogctl.session import NodesOption, Session, argument, command, option, parse_node_names

app = typer.Typer(no_args_is_help=True, help="Record data sets on the nodes, and look at them. No row leaves a node.")


@command(app, "list")
def list_(session: Session) -> None:
    """List the data sets on the nodes, with their kind, examples, classes and problems."""
    from fogctl.show.datasets import dataset_lines
    from foglearn.datasets import list_datasets

    with session.client() as client:
        listing = list_datasets(client)
    session.out.result(listing, dataset_lines(listing))


@command(app, "stats")
def stats(
    session: Session,
    name: str = argument("NAME", "Name of the data set, as under `datasets:` in the agents' configuration."),
    label: str = option("", "Column with the label (default: one named label, class, target or y).", "COLUMN"),
    node: NodesOption = None,
    column: str = option("", "Show this column in detail, with its figures on each node.", "COLUMN"),
    format: list[str] | None = option(
        None, "A key of `data.format` in a job file, such as skip_rows=2. Repeatable.", "KEY=VALUE"
    ),
    min_rows: int = option(MIN_ROWS, "A node with fewer rows gives no statistics.", min=MIN_REPORTED_COUNT),
    wait: float = option(
        300.0, "Time that a node gets to read its files, in each of the two rounds.", "SECONDS", flag="--at-most"
    ),
) -> None:
    """Show rows, missing values, classes and histograms of a data set over all nodes, and what stands out.

    It needs no job file. See `fogctl docs data-stats`.
    """
    from fogctl.show.data_stats import column_lines, stats_lines
    from foglearn.data_stats import data_stats

    table_format = dict(map(_parse_format_option, format or ()))
    with session.client() as client:
        statistics = data_stats(
            client,
            name,
            label=label,
            nodes=parse_node_names(node),
            min_rows=min_rows,
            format=table_format,
            wait_s=wait,
            log=session.out.note,
        )
    session.out.result(statistics, column_lines(statistics, column) if column else stats_lines(statistics))


command(app, "record")(recordings.record)
command(app, "recordings")(recordings.list_recordings)
command(app, "stop")(recordings.stop)
command(app, "rm")(recordings.delete)


def _parse_format_option(text: str) -> tuple[str, Any]:
    """Parse one `--format KEY=VALUE`. The value is not read as YAML, where most separators have a special meaning."""
    key, equals, value = text.partition("=")
    if not equals:
        raise ConfigError(f"--format: expected KEY=VALUE, such as skip_rows=2, but got {text!r}")
    key = key.removeprefix("data.format.")
    if key == "skip_rows" and value.isdecimal():
        return key, int(value)
    if key == "not_missing":  # words such as NA that are real values in this table
        return key, value.split(",")
    return key, {"true": True, "false": False}.get(value.lower(), value)

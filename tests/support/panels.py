"""Extracts the Prometheus queries of the shipped Grafana dashboards, so that tests can check and run them."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

DEPLOY = Path(__file__).parents[2] / "deploy"
DASHBOARDS = sorted((DEPLOY / "grafana" / "dashboards").glob("*.json"))
VARIABLE_VALUES = {
    "$__rate_interval": "15s",
    "$__range": "1m",
    "$node": ".*",
    "$site": ".*",
    "$job": ".*",
    "$metric": ".*",
}


class PanelQuery(NamedTuple):
    dashboard: str
    panel: str
    expression: str


def load(path: Path) -> dict[str, Any]:
    body: dict[str, Any] = json.loads(path.read_text())
    return body


def queries() -> Iterator[PanelQuery]:
    """Yield the queries of all panels, with Grafana's variables filled in."""
    for path in DASHBOARDS:
        for panel in load(path)["panels"]:
            for target in panel["targets"]:
                expression = target["expr"]
                for name, value in VARIABLE_VALUES.items():
                    expression = expression.replace(name, value)
                yield PanelQuery(path.stem, panel["title"], expression)


def metric_names(expression: str) -> set[str]:
    return set(re.findall(r"\bfog_[a-z_]+", expression))

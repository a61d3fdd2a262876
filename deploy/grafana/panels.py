"""Panels, variables and dashboards of Grafana as JSON, in the classic schema, so that Grafana 9 to 12 take them.

A panel is a title, a unit, and queries; where it stands follows from the order. Panel ids are numbered within a dashboard.
"""

from __future__ import annotations

from typing import Any, Final, Literal

DATASOURCE: Final = {"type": "prometheus", "uid": "${DS_PROMETHEUS}"}
Json = dict[str, Any]
Query = tuple[str, str]
"""(expression, legend)"""
NOW: Final = {"instant": True, "range": False}
"""A range query would show the last value of the time range, long after its series has ended."""
ABSENT: Final = {
    "type": "special",
    "options": {"match": "null+nan", "result": {"text": "No data", "color": "text", "index": 0}},
}
"""Otherwise a missing value has the colour of the lowest threshold, which is often green."""

# -- panels --------------------------------------------------------------------------------


def series(
    title: str,
    unit: str,
    *queries: Query,
    about: str = "",
    width: int = 12,
    top: float | None = None,
    bottom: float | None = 0,
    stack: bool = False,
) -> Json:
    """Lines over time. top, bottom: ends of the scale; None: as the values are."""
    custom = {
        "drawStyle": "line",
        "fillOpacity": 20 if stack else 5,
        "showPoints": "never",
        "stacking": {"mode": "normal" if stack else "none"},
    }
    low, high = ({name: end} if end is not None else {} for name, end in (("min", bottom), ("max", top)))
    defaults = {"unit": unit, **low, "custom": custom, **high}
    options = {
        "legend": {"displayMode": "table", "placement": "bottom", "calcs": ["lastNotNull"]},
        "tooltip": {"mode": "multi", "sort": "desc"},
    }
    return _panel(
        "timeseries",
        title,
        about,
        width,
        8,
        queries,
        {"fieldConfig": {"defaults": defaults, "overrides": []}, "options": options},
    )


def stat(
    title: str,
    unit: str,
    query: str,
    about: str = "",
    legend: str = "",
    red_below: float | None = None,
    red_above: float | None = None,
    text: Literal["auto", "name"] = "auto",
    size: tuple[int, int] = (4, 4),
) -> Json:
    """One number now; text: `name` shows the legend in its place. size: (width, height)."""
    steps: list[Json] = [{"color": "green", "value": None}]
    if red_below is not None:
        steps = [{"color": "red", "value": None}, {"color": "green", "value": red_below}]
    if red_above is not None:
        steps.append({"color": "red", "value": red_above})
    defaults = {"unit": unit, "mappings": [ABSENT], "thresholds": {"mode": "absolute", "steps": steps}}
    options = {
        "reduceOptions": {"calcs": ["lastNotNull"], "values": False},
        "colorMode": "value",
        "graphMode": "none",
        "textMode": text,
    }
    extra = {"fieldConfig": {"defaults": defaults, "overrides": []}, "options": options}
    return _panel("stat", title, about, *size, [(query, legend)], extra, NOW)


def bars(title: str, unit: str, *queries: Query, about: str = "", width: int = 12) -> Json:
    """A bar for each series now, red from 80 %."""
    steps = [{"color": "green", "value": None}, {"color": "orange", "value": 0.8}, {"color": "red", "value": 1}]
    defaults = {
        "unit": unit,
        "min": 0,
        "max": 1,
        "mappings": [ABSENT],
        "thresholds": {"mode": "absolute", "steps": steps},
    }
    options = {"orientation": "horizontal", "displayMode": "basic", "reduceOptions": {"calcs": ["lastNotNull"]}}
    return _panel(
        "bargauge",
        title,
        about,
        width,
        8,
        queries,
        {"fieldConfig": {"defaults": defaults, "overrides": []}, "options": options},
        NOW,
    )


def heatmap(title: str, unit: str, query: str, about: str = "") -> Json:
    """Buckets of a histogram over time."""
    extra = {
        "options": {
            "calculate": False,
            "yAxis": {"unit": unit},
            "color": {"mode": "scheme", "scheme": "Oranges"},
            "cellGap": 1,
        }
    }
    return _panel("heatmap", title, about, 12, 8, [(query, "{{le}}")], extra, {"format": "heatmap"})


def table(title: str, columns: dict[str, tuple[str, str]], about: str = "", by: str = "node") -> Json:
    """A row for each value of the label `by`. columns: name -> (query, unit).

    Labels beside `by` are taken away, or a row would have each of them once for every column; a query that keeps one says so (`max by`).
    A column that is named after a label which its query keeps shows that label, and not the query's value.
    """
    queries = [
        (query if query.startswith("max by") else f"max by ({by}) ({query})", "") for query, _ in columns.values()
    ]
    messages = {f"Value #{_letter(index)}": name for index, name in enumerate(columns)}
    labels = [message for message, name in messages.items() if columns[name][0].startswith(f"max by ({by}, {name})")]
    units = [
        {"matcher": {"id": "byName", "options": name}, "properties": [{"id": "unit", "value": unit}]}
        for name, (_, unit) in columns.items()
        if unit
    ]
    hidden = dict.fromkeys(("Time", "__name__", "instance", "fleet", "job" if by != "job" else "node", *labels), True)
    extra = {
        "fieldConfig": {"defaults": {}, "overrides": units},
        "transformations": [
            {"id": "joinByField", "options": {"byField": by, "mode": "outer"}},
            {
                "id": "organize",
                "options": {
                    "excludeByName": hidden,
                    "renameByName": {key: messages[key] for key in messages if key not in labels},
                },
            },
        ],
    }
    return _panel("table", title, about, 24, 9, queries, extra, NOW | {"format": "table"})


def _panel(
    kind: str, title: str, about: str, width: int, height: int, queries: Any, extra: Json, asking: Json | None = None
) -> Json:
    """asking: further keys of each query."""
    targets = [
        {
            "refId": _letter(index),
            "datasource": DATASOURCE,
            "expr": expression,
            "legendFormat": legend or "__auto",
            **(asking or {}),
        }
        for index, (expression, legend) in enumerate(queries)
    ]
    return {
        "type": kind,
        "title": title,
        "description": about,
        "datasource": DATASOURCE,
        "gridPos": {"w": width, "h": height},
        "targets": targets,
        **extra,
    }


def _letter(index: int) -> str:
    return "ABCDEFGHIJKLMNOPQRSTUVWXYZ"[index]


# -- dashboards ----------------------------------------------------------------------------


def dashboard(uid: str, title: str, about: str, variables: list[Json], panels: list[Json]) -> Json:
    x = y = row = 0
    for number, panel in enumerate(panels, 1):
        at = panel["gridPos"]
        if x + at["w"] > 24:
            x, y, row = 0, y + row, 0
        panel["id"], panel["gridPos"] = number, {"x": x, "y": y, **at}
        x, row = x + at["w"], max(row, at["h"])
    source = {
        "name": "DS_PROMETHEUS",
        "label": "Prometheus",
        "type": "datasource",
        "query": "prometheus",
        "current": {},
        "hide": 0,
        "refresh": 1,
    }
    links = [
        {
            "type": "dashboards",
            "tags": ["foglearn"],
            "title": "foglearn",
            "asDropdown": True,
            "includeVars": True,
            "keepTime": True,
        }
    ]
    return {
        "uid": uid,
        "title": title,
        "description": about,
        "tags": ["foglearn"],
        "schemaVersion": 36,
        "version": 1,
        "editable": True,
        "graphTooltip": 1,
        "refresh": "15s",
        "time": {"from": "now-1h", "to": "now"},
        "timezone": "",
        "annotations": {"list": []},
        "links": links,
        "templating": {"list": [source, *variables]},
        "panels": panels,
    }


def variable(name: str, query: str, label: str) -> Json:
    """A choice, all by default."""
    return {
        "name": name,
        "label": label,
        "type": "query",
        "datasource": DATASOURCE,
        "query": {"query": query, "refId": name},
        "definition": query,
        "refresh": 2,
        "sort": 1,
        "multi": True,
        "includeAll": True,
        "allValue": ".*",
        "current": {"text": "All", "value": "$__all"},
    }

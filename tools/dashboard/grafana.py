# SPDX-License-Identifier: Apache-2.0
"""Lays panels out in Grafana's JSON model."""

import itertools
import string
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, TypeAlias

import attrs

from dashboard.queries import named

Json: TypeAlias = dict[str, object]

_SOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}
_COLUMNS: Final = 24
_CHART: Final = {
    "legend": {"showLegend": True, "displayMode": "list", "placement": "bottom"},
    "tooltip": {"mode": "multi", "sort": "desc"},
}
_TILES: Final = {
    "colorMode": "value",
    "graphMode": "none",
    "reduceOptions": {"calcs": ["lastNotNull"], "fields": "", "values": False},
    "textMode": "value_and_name",
}


@attrs.frozen
class Panel:
    """A chart over time, or with ``is_stat`` one value for each query.

    Attributes:
        unit: One for all queries. ``count:`` begins a unit of our own.
        queries: By their legend.
        if_empty: What the panel says if no query finds anything.
        colors: By legend.
        words: A text and a color to show in place of a value.
    """

    title: str
    unit: str
    description: str
    queries: Mapping[str, str]
    if_empty: str = "No engine reports this"
    width: int = 8
    is_stat: bool = False
    is_stacked: bool = False
    colors: Mapping[str, str] = attrs.field(factory=dict)
    words: Mapping[int, tuple[str, str]] = attrs.field(factory=dict)


Rows: TypeAlias = Mapping[str, Sequence[Panel]]


def dashboard(first_screen: Rows, folded: Rows) -> Json:
    return {
        "title": "umbp",
        "uid": "umbp",
        "tags": ["vllm", "umbp"],
        "schemaVersion": 39,
        "version": 1,
        "editable": True,
        "graphTooltip": 1,
        "refresh": "10s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": list(_variables())},
        "annotations": {"list": []},
        "panels": list(_rows(first_screen, folded)),
    }


def _variables() -> Iterator[Json]:
    yield {
        "name": "datasource",
        "label": "Data source",
        "type": "datasource",
        "query": "prometheus",
    }
    labels = {
        "model_name": "Model",
        "instance": "Instance",
        "engine": "Engine",
        "backend": "Backend",
    }
    for name, label in labels.items():
        of_model = "" if name == "model_name" else ',model_name=~"$model_name"'
        query = f"label_values({{{named('umbp_lookups_started_total')}{of_model}}}, {name})"
        yield {
            "name": name,
            "label": label,
            "type": "query",
            "datasource": _SOURCE,
            "query": {"query": query, "refId": name},
            "definition": query,
            "includeAll": True,
            "multi": True,
            "allValue": ".*",
            "current": {"text": "All", "value": "$__all"},
            "refresh": 2,
            "sort": 1,
        }


def _rows(first_screen: Rows, folded: Rows) -> Iterator[Json]:
    ids, top = itertools.count(1), 0
    for title, panels in {**first_screen, **folded}.items():
        is_folded = title in folded
        # The open rows fit on a screen of 1,080 pixels.
        height = 8 if is_folded else 6
        place = {"h": 1, "w": _COLUMNS, "x": 0, "y": top}
        row = {"id": next(ids), "type": "row", "title": title, "gridPos": place}
        inner, x, y = [], 0, top + 1
        for panel in panels:
            if x + panel.width > _COLUMNS:
                x, y = 0, y + height
            place = {"h": height, "w": panel.width, "x": x, "y": y}
            inner.append({"id": next(ids), "gridPos": place, **_panel(panel)})
            x += panel.width
        yield row | {"collapsed": is_folded, "panels": inner if is_folded else []}
        yield from () if is_folded else inner
        top = top + 1 if is_folded else y + height


def _panel(panel: Panel) -> Json:
    defaults: Json = {"unit": panel.unit, "min": 0, "noValue": panel.if_empty}
    if panel.unit == "percentunit":
        defaults["max"] = 1
    if panel.is_stat:
        defaults["color"] = _color("text")
    elif panel.is_stacked:
        defaults["custom"] = {"fillOpacity": 70, "stacking": {"mode": "normal", "group": "A"}}
    elif panel.unit != "percentunit":
        defaults["custom"] = {"axisSoftMax": 0.001 if panel.unit == "s" else 1}
    if panel.words:
        words = {
            str(value): {"text": text, "color": color, "index": index}
            for index, (value, (text, color)) in enumerate(panel.words.items())
        }
        defaults["mappings"] = [{"type": "value", "options": words}]
    overrides = [
        {
            "matcher": {"id": "byName", "options": legend},
            "properties": [{"id": "color", "value": _color(color)}],
        }
        for legend, color in panel.colors.items()
    ]
    when = {"instant": panel.is_stat, "range": not panel.is_stat}
    return {
        "type": "stat" if panel.is_stat else "timeseries",
        "title": panel.title,
        "description": panel.description,
        "datasource": _SOURCE,
        "fieldConfig": {"defaults": defaults, "overrides": overrides},
        "options": _TILES if panel.is_stat else _CHART,
        "targets": [
            {"refId": letter, "expr": query, "legendFormat": legend, **when}
            for letter, (legend, query) in zip(
                string.ascii_uppercase, panel.queries.items(), strict=False
            )
        ],
    }


def _color(name: str) -> Json:
    return {"mode": "fixed", "fixedColor": name}

# SPDX-License-Identifier: Apache-2.0
"""The page of metrics and the dashboard say what the table of metrics says."""

import re
from pathlib import Path

import pytest
from alerts_yml import alerts_yml
from dashboard_json import dashboard_json
from metrics_page import metrics_page
from prometheus_rig import ALERTS, DASHBOARD, FIRST_SCREEN, FOLDED, RULES, words_of

from umbp.backends.disk_state import DiskState
from umbp.connector.reporting.metric_table import METRICS

ROOT = Path(__file__).parents[2]
PANELS = FIRST_SCREEN + FOLDED
QUERIES = [target["expr"] for panel in PANELS for target in panel["targets"]]
each_panel = pytest.mark.parametrize("panel", PANELS, ids=lambda panel: panel["title"])

# A name has three spellings: docs/metrics.md.
NAME = r'__name__=~"\(ray_\)\?vllm\[:_\](\w+)"'
SERIES = {name.removeprefix("vllm:"): metric for metric in METRICS for name in metric.series}
COMMON_LABELS = {"model_name", "engine", "le", "instance", "ReplicaId", "WorkerId"}


def selectors(query):
    """Returns the name and the other matchers of each selector, and whether it is a rate.

    Of two matchers for one label, the first counts. The second only narrows it.
    """
    return [
        (name, dict(re.findall(r'(\w+)(?:=~?|!=)"([^"]*)"', matchers)[::-1]), bool(is_rate))
        for is_rate, name, matchers in re.findall(rf"(rate\(|increase\()?{{{NAME}([^}}]*)}}", query)
    ]


def test_the_page_is_up_to_date() -> None:
    assert (ROOT / "docs" / "metrics.md").read_text(encoding="utf-8") == metrics_page(), (
        "run: python tools/metrics_page.py docs/metrics.md"
    )


def test_the_page_has_a_row_for_each_metric() -> None:
    generated = metrics_page().partition("\n## Counters\n")[2]
    rows = re.findall(r"^\| `([^`]+)` \|", generated, re.MULTILINE)
    assert sorted(rows) == sorted(metric.name for metric in METRICS)


def test_the_dashboard_is_up_to_date():
    assert (ROOT / "dashboards" / "umbp.json").read_text(encoding="utf-8") == dashboard_json(), (
        "run: python tools/dashboard_json.py dashboards/umbp.json"
    )


def test_the_alerts_are_up_to_date():
    assert ALERTS.read_text(encoding="utf-8") == alerts_yml(), (
        "run: python tools/alerts_yml.py deploy/alerts.yml"
    )


def test_a_query_asks_for_metrics_and_labels_that_exist_in_each_spelling():
    variables = [one["definition"] for one in DASHBOARD["templating"]["list"][1:]]
    assert all(len(selectors(one)) == one.count("vllm") == 1 for one in variables)
    for query in QUERIES + [rule["expr"] for rule in RULES]:
        found = selectors(query)
        assert query.count("vllm") == len(found) > 0, query
        # ops/test_metric_names.py lists vLLM's own.
        for name, matchers, is_rate in (one for one in found if one[0].startswith("umbp_")):
            metric = SERIES[name]
            grouped = re.findall(r"\w+", " ".join(re.findall(r"by \(([^)]*)\)", query)))
            assert {*matchers, *grouped} <= {*metric.own_labels, *COMMON_LABELS}, query
            for at, label in enumerate(metric.labels):
                values = {sample[at] for sample in metric.samples.values()}
                assert label not in matchers or set(matchers[label].split("|")) <= values, query
            # A counter is shown by how fast it rises. A state only asks whether it exists.
            assert is_rate == (metric.kind.value != "gauge") or query.startswith("vector("), query


def test_every_query_follows_the_variables():
    for query in QUERIES:
        for name, matchers, _ in selectors(query):
            variables = ["model_name", "instance", "engine"] + ["backend"] * (name in SERIES)
            assert all(matchers[one] == f"${one}" for one in variables), query


def test_folded_rows_tell_replicas_apart():
    for target in (one for panel in FOLDED for one in panel["targets"]):
        if "umbp_epoch" not in (query := target["expr"]):  # It compares the replicas.
            assert len(re.findall(r"\bsum\b", query)) == query.count("sum by (instance, ReplicaId")
            assert target["legendFormat"].startswith("{{instance}} {{ReplicaId}}")


def test_every_metric_is_on_the_dashboard_with_all_values_of_its_labels():
    found = [one for query in QUERIES for one in selectors(query)]
    missing = {
        metric.name
        for metric in METRICS
        for values in metric.samples.values()
        if not any(
            SERIES.get(name) is metric
            and all(
                re.fullmatch(matchers.get(label, ".*"), value)
                for label, value in zip(metric.labels, values, strict=True)
            )
            for name, matchers, _ in found
        )
    }
    # The verdict includes the first. Prometheus has a history in place of the others.
    unshown = ("disk_has_unseen_misses", "recent_prompt_tokens", "fault_timestamp_seconds")
    unshown += ("shares_no_kv", "disk_unadopted_bytes")  # Facts of the start, for ``umbp status``.
    assert missing == {f"vllm:umbp_{name}" for name in unshown}


def test_the_first_screen_asks_three_questions():
    rows = [one for one in DASHBOARD["panels"] if one["type"] == "row"]
    assert [one["title"] for one in rows if not one["collapsed"]] == [
        "Does umbp help?",
        "Is the pool large enough?",
        "Is anything broken?",
    ]
    assert len(FIRST_SCREEN) <= 10
    assert max(one["gridPos"]["y"] + one["gridPos"]["h"] for one in FIRST_SCREEN) <= 22


def test_the_manual_names_each_verdict_on_the_size():
    (panel,) = (one for one in FIRST_SCREEN if "Large enough" in words_of(one).values())
    manual = (ROOT / "docs" / "operations.md").read_text()
    assert [word for word in words_of(panel).values() if f'"{word}"' not in manual] == []


def test_the_manual_and_the_dashboard_know_each_state_of_a_disk():
    page = (ROOT / "docs" / "troubleshooting.md").read_text()
    states = {one.value for one in DiskState} - {"ok"}
    assert states <= set(re.findall(r"^\| `(\w+)` \|", page, re.MULTILINE))
    first_screen = " ".join(one["expr"] for panel in FIRST_SCREEN for one in panel["targets"])
    assert states <= set("|".join(re.findall(r'state=~?"([^"]*)"', first_screen)).split("|"))


def unit_of(query):
    """Derives a query's unit from its form and the name of its metric."""
    name, _, is_rate = selectors(query)[0]
    if "histogram_quantile" in query:
        return "s"
    per = "/min" if query.startswith("60 * ") else "/s" * is_rate
    if name.endswith("_bytes_per_second"):
        return "binBps"
    if "_bytes" in name:
        return {"": "bytes", "/s": "binBps"}[per]
    things = {
        "tokens": "tokens",
        "blocks|objects|checksum": "blocks",
        "live_requests": "requests",
        "_open_": "transfers",
        "breaker": "engines",
        "disk_state": "disks",
        "epoch": "groups",
    }
    return "count:" + next((things[one] for one in things if re.search(one, name)), "") + per


@each_panel
def test_an_axis_has_one_unit(panel):
    unit = panel["fieldConfig"]["defaults"]["unit"]
    queries = [one["expr"] for one in panel["targets"]]
    if unit == "percentunit":
        assert all(" / " in one or "size_verdict" in one for one in queries)
    elif panel["type"] == "timeseries":
        assert {unit_of(one) for one in queries} == {unit}


@each_panel
def test_a_legend_has_no_inner_name(panel):
    for target in panel["targets"]:
        # The manual names the load modes as the code does.
        legend = re.sub(
            r"{{instance}}|{{ReplicaId}}|in_step|head_start", "", target["legendFormat"]
        )
        inner = r"[_{]|barred|boundary|breaker|epoch|lease|object|pin|quarantine|settled|p\d\d"
        assert not re.search(inner, f"{panel['title']} {legend}", re.I)


def test_panels_have_titles_and_do_not_overlap():
    titles = [panel["title"] for panel in PANELS]
    assert len(set(titles)) == len(titles)
    for panels in (DASHBOARD["panels"], *(row.get("panels", ()) for row in DASHBOARD["panels"])):
        places = set()
        for panel in panels:
            at = panel["gridPos"]
            cells = {
                (x, y)
                for x in range(at["x"], at["x"] + at["w"])
                for y in range(at["y"], at["y"] + at["h"])
            }
            assert not cells & places, panel["title"]
            assert max(x for x, _ in cells) < 24
            places |= cells

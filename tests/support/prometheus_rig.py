# SPDX-License-Identifier: Apache-2.0
"""A real Prometheus with umbp's alerts, which runs the dashboard's queries as Grafana would.

Needs Prometheus' program, on PATH or named by ``UMBP_PROMETHEUS``; Debian has it in the package
``prometheus``, which need not be installed: ``apt-get download prometheus`` and ``dpkg -x``.
"""

import contextlib
import http.client
import json
import os
import re
import shutil
import subprocess
import time
import urllib.parse
from pathlib import Path

import pytest
import yaml
from ports import free_port

ROOT = Path(__file__).parents[2]
PROGRAM = os.environ.get("UMBP_PROMETHEUS") or shutil.which("prometheus")
PATIENCE_S = 120.0
ALERTS = ROOT / "deploy" / "alerts.yml"
RULES = yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]
DASHBOARD = json.loads((ROOT / "dashboards" / "umbp.json").read_text())
FIRST_SCREEN = [one for one in DASHBOARD["panels"] if one["type"] != "row"]
FOLDED = [one for row in DASHBOARD["panels"] for one in row.get("panels", ())]
HEALTHY = {"lookups": "OK", "loads and stores": "OK", "disk": "OK", "internal checks": "OK"}

needs_prometheus = pytest.mark.skipif(PROGRAM is None, reason="the program prometheus is not here")


def expanded(query, **variables):
    """Gives Grafana's variables their values for a new import, and a scrape every 15 s."""
    values = dict.fromkeys(("model_name", "instance", "engine", "backend"), ".*")
    values |= {"__rate_interval": "1m", "__range": "1h"} | variables
    return re.sub(r"\$(\w+)", lambda found: values[found[1]], query)


def alert_cases():
    """Returns the input of ``promtool test rules`` for the alerts."""
    text = (ROOT / "tests" / "ops" / "alerts_test.yml").read_text()
    cases = yaml.load(text, yaml.BaseLoader)  # Other loaders take the values 0x60 for a number.
    annotations = {rule["alert"]: rule["annotations"] for rule in RULES}
    for case in (one for test in cases["tests"] for one in test["alert_rule_test"]):
        for alert in case["exp_alerts"]:
            alert["exp_annotations"] = dict(annotations[case["alertname"]])
    return yaml.safe_dump(cases | {"rule_files": [str(ALERTS)]})


def words_of(panel):
    """Returns the texts that a panel shows in place of values."""
    mappings = panel["fieldConfig"]["defaults"].get("mappings", ())
    return {int(value): to["text"] for one in mappings for value, to in one["options"].items()}


class Prometheus(contextlib.ExitStack):
    """Scrapes one job. ``entered`` moves the caller into the network of the job's targets."""

    def __init__(self, folder, job, entered=contextlib.nullcontext):
        super().__init__()
        job = {"job_name": "vllm", "scrape_interval": "1s"} | job
        config = folder / "prometheus.yml"
        config.write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "scrape_configs": [job]}))
        self._entered = entered
        with entered(), (folder / "prometheus.log").open("w") as log:
            self._port = free_port()
            flags = [f"--config.file={config}", f"--storage.tsdb.path={folder}/prometheus"]
            flags.append(f"--web.listen-address=127.0.0.1:{self._port}")
            process = subprocess.Popen([PROGRAM, *flags], stdout=log, stderr=log)
        self.enter_context(process)
        self.callback(process.kill)

    def query(self, query):
        """Returns labels and values. Finds nothing while Prometheus starts."""
        link = http.client.HTTPConnection("127.0.0.1", self._port, PATIENCE_S)
        with self._entered(), contextlib.closing(link):
            try:
                link.request("GET", f"/api/v1/query?{urllib.parse.urlencode({'query': query})}")
            except ConnectionRefusedError:
                return []
            response = link.getresponse()
            text = response.read()
        if response.status == 503:
            return []
        assert response.status == 200, f"{query}: {text}"
        found = json.loads(text)["data"]["result"]
        return [
            (one["metric"], float(one["value"][1])) for one in found if one["value"][1] != "NaN"
        ]

    def shown(self, panel, **variables):
        """Returns the value or the text of each line, by its legend."""
        lines = {}
        for target in panel["targets"]:
            for labels, value in self.query(expanded(target["expr"], **variables)):
                legend = target["legendFormat"]
                for name in re.findall(r"{{(\w+)}}", legend):
                    legend = legend.replace("{{" + name + "}}", labels.get(name, ""))
                legend = " ".join(legend.split())
                assert legend not in lines, f"two lines of {panel['title']} are called {legend}"
                lines[legend] = words_of(panel).get(value, value)
        return lines

    def panel(self, title):
        (panel,) = (one for one in FIRST_SCREEN + FOLDED if one["title"] == title)
        return self.shown(panel)

    def empty_panels(self, panels):
        return [one["title"] for one in panels if not self.shown(one)]

    def alerts(self):
        """Returns the names of the alerts that fire or are pending."""
        return {labels["alertname"] for labels, _ in self.query("ALERTS")}


def eventually(read, expected):
    """Waits for scrapes and evaluations."""
    give_up_s = time.monotonic() + PATIENCE_S
    while (found := read()) != expected and time.monotonic() < give_up_s:
        time.sleep(0.5)
    assert found == expected, f"{found} is not {expected}"

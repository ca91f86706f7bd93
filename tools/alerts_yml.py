# SPDX-License-Identifier: Apache-2.0
"""Generates Prometheus' alerts from the table of faults.

python tools/alerts_yml.py deploy/alerts.yml
"""

import sys
from pathlib import Path
from typing import Final

import yaml
from dashboard.queries import fault_condition, named

from umbp.connector.reporting.faults import Fault, Rule

_HEAD: Final = """\
# SPDX-License-Identifier: Apache-2.0
#
# Alerts for Prometheus: name this file under rule_files in prometheus.yml. Each description says
# what to do. Names of metrics begin with "vllm:", or with "ray_vllm_" under Ray. Prometheus before
# 3.0 may store "vllm_". The rules accept all three. `make docs` generates this file.
"""

_INTERVAL: Final = "5s"
"""With a scrape every 15 s or less, a disk that stalls for 30 s then raises its alert."""


def _select(name: str, *labels: str) -> str:
    return "{" + ", ".join([named(f"umbp_{name}"), *labels]) + "}"


def _alert(rule: Rule) -> dict[str, object]:
    return {
        "alert": rule.name,
        "expr": fault_condition(rule, rule.alerts_for, _select),
        **({"for": rule.alerts_after} if rule.alerts_after else {}),
        "labels": {"severity": rule.severity},
        "annotations": {"summary": rule.summary, "description": rule.next_step},
    }


def alerts_yml() -> str:
    rules = [_alert(fault.rule) for fault in Fault if fault.rule.severity]
    groups = [{"name": "umbp", "interval": _INTERVAL, "rules": rules}]
    return _HEAD + yaml.safe_dump({"groups": groups}, sort_keys=False, width=sys.maxsize)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("give the file to write: python tools/alerts_yml.py deploy/alerts.yml")
    Path(sys.argv[1]).write_text(alerts_yml(), encoding="utf-8")

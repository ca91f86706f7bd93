# SPDX-License-Identifier: Apache-2.0
"""Generates Grafana's dashboard from the panels in tools/dashboard.

python tools/dashboard_json.py dashboards/umbp.json
"""

import json
import sys
from pathlib import Path

from dashboard.first_screen import FIRST_SCREEN
from dashboard.folded_rows import FOLDED_ROWS
from dashboard.grafana import dashboard


def dashboard_json() -> str:
    return json.dumps(dashboard(FIRST_SCREEN, FOLDED_ROWS), indent=2) + "\n"


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("give the file to write: python tools/dashboard_json.py dashboards/umbp.json")
    Path(sys.argv[1]).write_text(dashboard_json(), encoding="utf-8")

# SPDX-License-Identifier: Apache-2.0
"""The parts of dashboards/umbp.json, which tools/dashboard_json.py writes."""

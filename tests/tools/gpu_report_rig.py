# SPDX-License-Identifier: Apache-2.0
"""Runs ``tools/gpu_report.py`` with other steps: ``gpu_report_rig.py STEPS [ARGUMENT ...]``.

``STEPS`` is a JSON object. It has the fields of each ``Step``, and ``tests`` for a file of tests.
"""

import json
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "tools"), str(ROOT)]

import attrs  # noqa: E402
import gpu_report  # noqa: E402
from gpu_run import run, steps  # noqa: E402


def steps_for(machine, folder):
    usual = steps.steps_for(machine, folder)[0]
    for name, fields in STEPS.items():
        command = fields.pop("command", None)
        if tests := fields.pop("tests", None):
            # The real command, with other tests.
            command = [*usual.command[:2], tests, *usual.command[5:-1]]
            command.append(f"--journal={folder.journal(name)}")
        kind = steps.Kind[fields.pop("kind", "TESTS" if tests else "COMPILE")]
        yield attrs.evolve(usual, name=name, command=command, kind=kind, **fields)


if __name__ == "__main__":
    STEPS = json.loads(sys.argv.pop(1))
    run.steps_for = lambda *arguments: list(steps_for(*arguments))
    sys.exit(gpu_report.main())

# SPDX-License-Identifier: Apache-2.0
"""Runs the check of ``--gpu`` in child processes, because a wrong copy may crash or hang."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Final

from umbp.doctor.host import Host
from umbp.doctor.plan import EnginePlan
from umbp.doctor.probe import RESULT_MARKER
from umbp.machine.finding import Finding, Level, fail, skip

COMMAND: Final = (sys.executable, "-m", "umbp.doctor.copy_paths")
_TIMEOUT_S: Final = 300.0


def examine_gpus(host: Host, plan: EnginePlan, show: Callable[[str], None]) -> Iterator[Finding]:
    """Yields a finding for each copy path on the GPU of each rank. ``show`` gets the progress."""
    probed = host.probe("torch")
    if plan.checked is None or probed.problem:
        yield skip("needs valid options and PyTorch", subject="GPU")
        return
    count = min(plan.local_ranks, probed.values["devices"])
    for device in [f"cuda:{index}" for index in range(count)] or ["cpu"]:
        subject = device.replace("cuda:", "GPU ").upper()
        show(f"copying random blocks on {subject} ...")
        output, problem = _run(host, plan, device)
        for line in output.decode(errors="replace").splitlines():
            if line.startswith(RESULT_MARKER):
                level, what, advice = json.loads(line.removeprefix(RESULT_MARKER))
                yield Finding(Level(level), what, advice, subject)
        if problem:
            yield fail(f"the check {problem}", "do not serve with this configuration", subject)


def _run(host: Host, plan: EnginePlan, device: str) -> tuple[bytes, str]:
    """Returns the output of the child, and why it did not finish."""
    try:
        ended = subprocess.run(
            [*COMMAND, device],
            input=json.dumps(dict(plan.raw)).encode(),
            env=dict(host.environment),
            capture_output=True,
            timeout=_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        return error.stdout or b"", f"did not end within {_TIMEOUT_S:.0f} s"
    if ended.returncode == 0:
        return ended.stdout, ""
    last = ended.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    return ended.stdout, f"crashed (status {ended.returncode}): {last[:300] or 'no output'}"

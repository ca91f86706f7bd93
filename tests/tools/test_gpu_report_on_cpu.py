# SPDX-License-Identifier: Apache-2.0
"""``make gpu`` with real engines and tiny models on a CPU."""

import re
import subprocess
import sys
import time
from pathlib import Path

import pytest
import vllm  # noqa: F401  The steps need it.

PROGRAM = Path(__file__).parents[2] / "tools/gpu_report.py"

pytestmark = [pytest.mark.xslow, pytest.mark.shared, pytest.mark.e2e]


@pytest.mark.timeout(1200)
def test_the_page_is_whole_after_two_stops(tmp_path):
    command = [sys.executable, PROGRAM, "--cpu", f"--into={tmp_path}"]
    # Each stop comes early in a step, so that little work is repeated.
    for stop, step in (("terminate", "restores"), ("kill", "speed-chats")):
        with subprocess.Popen(command) as process:
            while not (tmp_path / f"logs/{step}.log").exists():
                assert process.poll() is None
                time.sleep(0.1)
            getattr(process, stop)()
        assert (tmp_path / "report.md").read_text().startswith("# Not finished")
    status = subprocess.run(command, check=False).returncode
    page = (tmp_path / "report.md").read_text()
    assert (status, page.splitlines()[0]) == (0, "# No step failed on a CPU, with tiny models"), (
        page
    )
    assert "Steps: 3 passed, 3 done.\n" in page
    assert re.search(
        r"^\| questions on 20 documents, sliding windows \|.* [\d,]+ ms \|$", page, re.M
    )
    assert re.search(r"^\| 40 \| umbp \| [\d,]+ \|( [\d,]+ ms \|){3}$", page, re.M)
    tables = (tmp_path / "speed.txt").read_text()
    assert re.search(r"^chat, timeline +first tokens.*\numbp memory +all +16 ", tables, re.M)
    assert re.search(r"^umbp memory +plain load +[1-9]", tables, re.M)
    assert re.search(r"^\* versions: Python 3.*, vllm 0\.", page, re.M)
    assert re.search(r"^ +8 at once +[\d,]+ +100% +8/8 +8/8", page, re.M)
    assert re.search(r"^\| a prompt of 520 tokens is reused \|( [\d,]+ ms \|)+$", page, re.M)
    for link in re.findall(r"\]\((.*?)\)", page):
        assert (tmp_path / link).stat().st_size

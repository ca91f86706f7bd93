# SPDX-License-Identifier: Apache-2.0
"""``umbp explain`` joins the logs of several replicas, and names the turns that have moved."""

import json
import os
from types import SimpleNamespace

from hypothesis import given
from hypothesis import strategies as st

from umbp.cli.main import main
from umbp.connector.reporting.lookup_log import _telling_hashes

UNIT = 16


def hashes(blocks, hit, chat=0):
    block_hashes = [(chat << 32 | at).to_bytes(8, "big") for at in range(blocks)]
    source = SimpleNamespace(block_hashes=block_hashes, num_prompt_tokens=blocks * UNIT + 3)
    return _telling_hashes(SimpleNamespace(source=source), hit * UNIT, UNIT)


@given(st.integers(1, 5000), st.integers(0, 500), st.integers(0, 5500))
def test_a_few_hashes_show_whether_a_hit_ends_before_the_earlier_turn(earlier, more, hit):
    before, now = hashes(earlier, 0), hashes(earlier + more, min(hit, earlier + more))
    assert bool({*before["ends"]} & {*now["missed"]}) == (hit < earlier)
    assert len(now["missed"]) <= 13 >= len(now["ends"])


def write(folder, *turns):
    """Each turn has its time, its chat, its blocks, and how many of them hit."""
    folder.mkdir()
    lines = (
        {"time_s": time_s, "request": f"r{time_s}", "prompt_tokens": blocks * UNIT + 3}
        | {"local_tokens": 0, "hit_end_tokens": hit * UNIT, **hashes(blocks, hit, chat)}
        | {"cause": "new_turn" if hit else "never_stored"}
        for time_s, chat, blocks, hit in turns
    )
    (folder / "ab-dp0.lookups.jsonl").write_text("".join(json.dumps(x) + "\n" for x in lines))
    (folder / "ab-dp0.manifest.json").write_text('{"manifest": {"format": 2}}')
    return folder


def test_only_the_turns_that_have_moved_are_named(tmp_path, capsys):
    first = write(tmp_path / "a", (1, 0, 10, 0), (3, 0, 30, 10), (5, 1, 9, 0), (6, 1, 19, 9))
    second = write(tmp_path / "b", (2, 0, 20, 0), (4, 2, 20, 0))
    main(["explain", "--json", *(str(one / "ab-dp0.lookups.jsonl") for one in (first, second))])
    rows = json.loads(capsys.readouterr().out)
    assert [one["request_id"] for one in rows if one["cause"] == "other_replica"] == ["r2", "r3"]
    assert main(["explain", str(first), str(second)]) == 0
    said = capsys.readouterr().out
    assert "fields are equal" in said
    assert "6 prompts had" in said
    assert "b/ab-dp0.lookups.jsonl: 1 of its 2 prompts continue those of other replicas" in said


def test_a_folder_s_logs_are_those_of_its_newest_namespace(tmp_path, capsys):
    folder = write(tmp_path / "a", (1, 0, 10, 0))
    text = (folder / "ab-dp0.lookups.jsonl").read_text()
    for name in ("cd-dp0", "cd-dp1"):
        (folder / f"{name}.lookups.jsonl").write_text(text)
    os.utime(folder / "ab-dp0.lookups.jsonl", (1, 1))
    main(["explain", str(folder)])
    said = capsys.readouterr()
    assert ("2 prompts had" in said.out, "left out 1 of 3 logs" in said.err) == (True, True)

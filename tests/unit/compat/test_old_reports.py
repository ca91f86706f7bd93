# SPDX-License-Identifier: Apache-2.0
"""``umbp explain`` reads the manifests and lookup logs that earlier releases wrote, whole."""

import json

from old_releases import RELEASES

from umbp.cli.main import main

FOLDER = RELEASES / "0.2.0"


def explain(capsys, status, *arguments):
    assert main(["explain", "--json", *map(str, arguments)]) == status
    return json.loads(capsys.readouterr().out)


def test_manifests_of_both_formats_are_compared_in_every_field(capsys):
    first, second = FOLDER / "memory.manifest.json", FOLDER / "disk.manifest.json"
    assert explain(capsys, 0, first, first) == explain(capsys, 0, second, second) == []
    rows = {row["path"]: row for row in explain(capsys, 1, "--all", first, second)}
    assert len(rows) == 254  # As many as 0.2.0 shows.
    assert (rows["format"]["first"], rows["format"]["second"]) == ("1", "2")
    assert rows["groups.0.block_size"]["is_equal"]
    assert rows["format"].keys() >= {"what", "advice"}


def test_a_lookup_log_gives_every_lookup_and_its_first_missing_block(capsys):
    rows = explain(capsys, 0, FOLDER / "engine.lookups.jsonl")
    tokens = [(row["prompt_tokens"], row["local_tokens"], row["hit_end_tokens"]) for row in rows]
    assert tokens == [(205, 0, 0), (205, 0, 192), (200, 0, 96), (205, 0, 0)]
    assert rows[2]["request_id"] == "request-3-93aeaa9a"
    assert "token 128" in rows[2]["why"]

# SPDX-License-Identifier: Apache-2.0
"""``umbp explain`` reads the manifests and lookup logs that earlier releases wrote, whole."""

import json

import pytest
from old_releases import RELEASES

from umbp.cli.main import main


def explain(capsys, status, *arguments):
    assert main(["explain", "--json", *map(str, arguments)]) == status
    return json.loads(capsys.readouterr().out)


@pytest.mark.parametrize(
    ("release", "row_count"),
    [
        ("0.2.0", 254),
        ("0.3.0", 256),
        ("0.6.0", 255),
        ("0.7.1", 255),
        ("0.8.0", 265),
        ("0.9.0", 265),
        ("0.10.0", 265),
        ("0.11.0", 265),
        ("0.12.0", 265),
        ("0.13.0", 265),
        ("0.14.0", 265),
        ("0.15.0", 266),
    ],
)
def test_manifests_of_both_formats_are_compared_in_every_field(capsys, release, row_count):
    first, second = (RELEASES / release / f"{kind}.manifest.json" for kind in ("memory", "disk"))
    assert explain(capsys, 0, first, first) == explain(capsys, 0, second, second) == []
    rows = {row["path"]: row for row in explain(capsys, 1, "--all", first, second)}
    assert len(rows) == row_count  # As many as that release shows.
    assert (rows["format"]["first"], rows["format"]["second"]) == ("1", "2")
    assert rows["groups.0.block_size"]["is_equal"]
    assert rows["format"].keys() >= {"what", "advice"}


@pytest.mark.parametrize(
    ("release", "third_id"),
    [
        ("0.2.0", "request-3-93aeaa9a"),
        ("0.3.0", "cmpl-87d2108c200eab82-0-8b6c24b1"),
        ("0.6.0", "cmpl-89edcb96f7ab800b-0-884db533"),
        ("0.7.1", "request-3-8c693b0b"),
        ("0.8.0", "request-3-963d51cd"),
        ("0.9.0", "request-3-a47d9fcd"),
        ("0.10.0", "request-3-91db4915"),
        ("0.11.0", "request-3-89efb007"),
        ("0.12.0", "request-3-92ac4a0b"),
        ("0.13.0", "request-3-813b29c0"),
        ("0.14.0", "request-3-937bfd6f"),
        ("0.15.0", "request-3-ab4bc70f"),
    ],
)
def test_a_lookup_log_gives_every_lookup_and_its_first_missing_block(capsys, release, third_id):
    rows = explain(capsys, 0, RELEASES / release / "engine.lookups.jsonl")
    tokens = [(row["prompt_tokens"], row["local_tokens"], row["hit_end_tokens"]) for row in rows]
    assert tokens == [(205, 0, 0), (205, 0, 192), (200, 0, 96), (205, 0, 0)]
    assert rows[2]["request_id"] == third_id
    assert "token 128" in rows[2]["why"]

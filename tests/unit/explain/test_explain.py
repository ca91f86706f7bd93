# SPDX-License-Identifier: Apache-2.0
"""umbp explain: what it makes of the files that engines write."""

import json
import os
from pathlib import Path
from typing import Any

import pytest
from cli_calls import usage_error
from manifest_files import MANIFEST, write

from umbp.cli.main import main
from umbp.explain.lookups import read_lookups
from umbp.explain.manifests import compare
from umbp.explain.meanings import MEANINGS, meaning_of


def rows(capsys: pytest.CaptureFixture[str], status: int, *arguments: Any) -> Any:
    assert main(["explain", "--json", *map(str, arguments)]) == status
    return json.loads(capsys.readouterr().out)


def test_equal_manifests_have_status_0(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first, second = write(tmp_path / "a.manifest.json"), write(tmp_path / "b.manifest.json")
    assert rows(capsys, 0, first, second) == []
    assert len(rows(capsys, 0, "--all", first, second)) == 7
    assert main(["explain", str(first), str(second)]) == 0
    assert capsys.readouterr().out.startswith(
        "all 7 fields are equal: the engines can share KV, but"
    )


def test_differences_say_what_to_set(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first = write(tmp_path / "a.manifest.json")
    second = write(
        tmp_path / "b.manifest.json",
        hash={"algorithm": "sha256", "seed": "7"},
        draft_model={"method": "eagle"},
    )
    found = {row["path"]: row for row in rows(capsys, 1, first, second)}
    assert found.keys() == {"hash.seed", "draft_model", "draft_model.method"}
    assert (found["hash.seed"]["first"], found["hash.seed"]["second"]) == ('""', '"7"')
    assert "PYTHONHASHSEED" in found["hash.seed"]["advice"]
    assert (found["draft_model"]["first"], found["draft_model"]["second"]) == ("null", None)
    assert "--speculative-config" in found["draft_model.method"]["advice"]
    assert main(["explain", str(first), str(second)]) == 1
    text = capsys.readouterr().out
    assert "3 of 8 fields differ: the engines share no KV" in text
    assert "hash.seed" in text
    assert "PYTHONHASHSEED to one value" in text
    assert "hash.algorithm" not in text


def test_lists_are_compared_by_place() -> None:
    other = MANIFEST | {"groups": [{"block_size": 32, "specs": ["Full(16)"]}]}
    different = [row for row in compare({"manifest": MANIFEST}, {"manifest": other}) if row.advice]
    assert [row.path for row in different] == ["groups.0.block_size"]


def test_hashes_drawn_at_random_are_never_equal(tmp_path: Path) -> None:
    """Both manifests say that there is no seed, and vLLM then draws one in each process."""
    random = {"manifest": MANIFEST | {"hash": {"algorithm": "xxhash", "seed": ""}}}
    different = [row for row in compare(random, random) if row.advice]
    assert [row.path for row in different] == ["hash.seed"]
    seeded = {"manifest": MANIFEST | {"hash": {"algorithm": "xxhash", "seed": "1"}}}
    assert all(row.is_equal for row in compare(seeded, seeded))


def test_a_field_of_another_version_has_advice_all_the_same() -> None:
    other = {"manifest": MANIFEST | {"new": 1}}
    (row,) = [row for row in compare({"manifest": MANIFEST}, other) if row.advice]
    assert (row.what, row.advice) == ("", "run the same version of umbp")


def test_the_longest_path_counts() -> None:
    assert meaning_of("model.weights") is MEANINGS["model.weights"]
    assert meaning_of("model.new") is MEANINGS["model"]
    assert not meaning_of("other").what


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (
            ["gone.manifest.json", "gone.manifest.json"],
            "gone.manifest.json' does not exist",
        ),
        (["text", "text"], "text is not a manifest"),
        (["list", "list"], "list is not a manifest"),
        (["list"], "name two files *.manifest.json, or one *.lookups.jsonl"),
        (["list", "list", "list"], "name two files"),
        (["gone.lookups.jsonl"], "gone.lookups.jsonl' does not exist"),
        (["bad.lookups.jsonl"], "bad.lookups.jsonl is not a log of lookups"),
        (["a.trace.jsonl", "a.trace.jsonl"], "is a trace; show it with `umbp trace "),
        (["binary.lookups.jsonl"], "binary.lookups.jsonl cannot be read: not a text file"),
    ],
)
def test_wrong_files_are_one_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], names: list[str], expected: str
) -> None:
    (tmp_path / "text").write_text("no json")
    (tmp_path / "a.trace.jsonl").write_text('{"umbp_trace":1}\n')
    (tmp_path / "list").write_text("[]")
    (tmp_path / "bad.lookups.jsonl").write_text('{"request": 1}\n')
    (tmp_path / "binary.lookups.jsonl").write_bytes(b"\xff\n")
    assert expected in usage_error(capsys, "explain", *(str(tmp_path / name) for name in names))


def lookup(request: str, end: int, **missing: Any) -> dict[str, Any]:
    return {
        "request": request,
        "prompt_tokens": 100,
        "local_tokens": 16,
        "hit_end_tokens": end,
        "groups": [{"group": 0, "asked": 5, "present": 2}],
        "first_missing": missing or None,
    }


def test_lookups_say_what_was_missing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "engine.lookups.jsonl"
    place = {"group": 0, "end_tokens": 48, "hash": "ab" * 32, "quarantined": False}
    failed = {"request": "d", "prompt_tokens": 9, "local_tokens": 0, "failure": "rank 1 is gone"}
    lines = [
        lookup("a", 16, rank=1, **place),
        lookup("b", 32, rank=None, **place | {"quarantined": True}),
        lookup("c", 96),
        failed,
    ]
    texts = [json.dumps(line) + "\n" for line in lines]
    (tmp_path / "engine.lookups.jsonl.1").write_text(texts[0])
    path.write_text("".join(texts[1:]))
    whys = {row.request_id: row.why for row in read_lookups(path)}
    assert "group 0, up to token 48, rank 1 lacks it (abababababababab)" in whys["a"]
    assert "failed to load recently" in whys["b"]
    assert whys["c"] == "nothing is missing: 2 of 5 blocks"
    assert whys["d"] == "rank 1 is gone"
    assert main(["explain", str(path)]) == 0
    text = capsys.readouterr().out
    assert "4 prompts had 309 tokens: the GPU had 48 (16 %), umbp restored 96 (31 %)" in text
    assert "rank 1 is gone" in text
    assert [row["request_id"] for row in rows(capsys, 0, "--last", "1", path)] == ["d"]


def test_each_log_that_is_named_counts(tmp_path, capsys):
    paths = [tmp_path / f"{name}.lookups.jsonl" for name in "abc"]
    for path, written_s in zip(paths, (1, 3, 2), strict=True):
        path.write_text(json.dumps(lookup(path.name[0], 32)) + "\n")
        os.utime(path, (written_s, written_s))
    for named in (paths[:2], paths):
        assert [row["request_id"] for row in rows(capsys, 0, *named)] == list("abc"[: len(named)])
    assert [row["request_id"] for row in rows(capsys, 0, tmp_path)] == ["b"]


def test_two_formats_are_one_line(tmp_path, capsys):
    first, second = write(tmp_path / "a"), write(tmp_path / "b", format=2, weights={"norm": "1"})
    assert main(["explain", str(first), str(second)]) == 1
    (line,) = capsys.readouterr().out.splitlines()
    assert "formats 1 and 2" in line


def test_lookups_that_all_missed_have_status_1(tmp_path: Path) -> None:
    path = tmp_path / "engine.lookups.jsonl"
    path.write_text(json.dumps(lookup("a", 16)) + "\n")
    assert main(["explain", str(path)]) == 1


def test_report_dir_stands_for_its_reports(tmp_path, capsys):
    first, second = folders = [tmp_path / "a", tmp_path / "b"]
    for folder, seed in zip(folders, ("", "7"), strict=True):
        folder.mkdir()
        write(folder / "engine.manifest.json", hash={"algorithm": "sha256", "seed": seed})
    assert "with option explain_lookups" in usage_error(capsys, "explain", str(first))
    (first / "engine.lookups.jsonl").write_text(json.dumps(lookup("a", 32)) + "\n")
    assert [row["request_id"] for row in rows(capsys, 0, first)] == ["a"]
    assert [row["path"] for row in rows(capsys, 1, first, second)] == ["hash.seed"]
    write(second / "other.manifest.json")
    assert [row["path"] for row in rows(capsys, 1, second)] == ["hash.seed"]


@pytest.mark.parametrize("seed", ["", "7"])
def test_a_log_names_an_engine_of_its_folder_that_differs(tmp_path, capsys, seed):
    write(tmp_path / "a.manifest.json")
    write(tmp_path / "b.manifest.json", hash={"algorithm": "sha256", "seed": seed})
    (tmp_path / "a.lookups.jsonl").write_text(json.dumps(lookup("a", 32)) + "\n")
    assert main(["explain", str(tmp_path)]) == 0
    assert ("it differs in hash.seed; see umbp explain" in capsys.readouterr().out) == bool(seed)

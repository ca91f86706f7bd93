# SPDX-License-Identifier: Apache-2.0
"""``umbp disk`` tells the namespaces of a disk apart, and deletes one of them alone."""

import json
import time

import pytest
from cli_calls import usage_error
from disk_rig import BLOCK, NAMESPACE, DiskRig, content, prompt, snapshot, used_bytes

from umbp.backends.cache.disk.folder import open_folder
from umbp.cli.main import main

OLD = b"\x00\x01\xff" + bytes(13)
NEW_KEYS = prompt(0, 16)
OLD_KEYS = [OLD + key[len(OLD) :] for key in prompt(1, 8)]


@pytest.fixture
def disk(tmp_path):
    """A disk on which two namespaces of one model share their files."""
    with DiskRig(tmp_path) as rig:
        for namespace, keys, length in ((OLD, OLD_KEYS, 2048), (NAMESPACE, NEW_KEYS, 4096)):
            manifest = {"settings": {"model_config": {"max_model_len": length}}}
            open_folder(tmp_path).save_manifest(namespace, manifest, "model")
            rig.write(keys)
    return tmp_path


def listed(capsys, disk, *flags, status=0):
    assert main(["disk", str(disk), "--json", *flags]) == status
    return json.loads(capsys.readouterr().out)


def test_it_shows_when_each_namespace_was_used_and_how_it_differs(disk, capsys, monkeypatch):
    new, old = listed(capsys, disk)
    assert (new["objects"], old["objects"], old["size_bytes"]) == (16, 8, 8 * BLOCK)
    assert (new["differs_from"], old["differs_from"]) == (None, NAMESPACE.hex())
    monkeypatch.setattr(time, "time", lambda: new["last_used_s"] + 3.5 * 86_400)
    assert main(["disk", str(disk)]) == 0
    text = capsys.readouterr().out
    assert text.count("3 d ago") == 2
    assert (
        "Namespace 0001ff000000 differs from 000102030405 in "
        "settings.model_config.max_model_len (2048 here, 4096 there)." in text
    )


def test_one_namespace_goes_with_its_bytes_and_the_other_stays_whole(disk, capsys):
    def has_bytes(key):
        return any(content(key, BLOCK) in one.read_bytes() for one in disk.rglob("*.data"))

    assert all(map(has_bytes, OLD_KEYS))
    (done,) = listed(capsys, disk, "--remove", "--namespace", "0001FF")
    assert done["removed_bytes"] >= 8 * BLOCK
    assert not any(map(has_bytes, OLD_KEYS))
    with DiskRig(disk) as rig:
        assert (rig.restore(OLD_KEYS), rig.restore(NEW_KEYS)) == (0, 16)
        rig.write(OLD_KEYS)
    with DiskRig(disk) as rig:
        assert (rig.restore(OLD_KEYS), rig.restore(NEW_KEYS)) == (8, 16)
    for namespace in (OLD, NAMESPACE):
        listed(capsys, disk, "--remove", "--namespace", namespace.hex())
    assert used_bytes(disk) == 0


@pytest.mark.parametrize(
    ("given", "words"), [("0001", "2 namespaces begin so"), ("x", "no such KV"), ("", "is empty")]
)
def test_an_unclear_namespace_deletes_nothing(disk, capsys, given, words):
    before = snapshot(disk)
    assert words in usage_error(capsys, "disk", str(disk), "--remove", "--namespace", given)
    assert snapshot(disk) == before


@pytest.mark.parametrize("flags", [(), ("--namespace", OLD.hex())])
def test_it_fails_if_all_is_in_use_and_names_the_reset(disk, capsys, flags):
    open_folder(disk).rank_folder(1, 0).mkdir()
    with DiskRig(disk) as rig:
        assert main(["disk", str(disk), "--remove", *flags]) == 1
        assert f"umbp reset {open_folder(disk).path}" in capsys.readouterr().err
        assert rig.restore(OLD_KEYS) == 8

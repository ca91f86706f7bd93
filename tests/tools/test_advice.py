# SPDX-License-Identifier: Apache-2.0
"""Root can paste any command that umbp prints or ships, and harms no other user and no data."""

import ast
import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
HARMFUL = re.compile(
    r"\b(chmod|chown|chgrp|setfacl|rm|rmdir|shred|mkfs|umount|pkill|killall|ipcrm|swapoff|sudo)\b"
    r"|\b(kill|mount|truncate|fuser|mv|dd) [-/{\d]|\blink delete\b|\bkubectl delete\b|drop_caches"
)
COMMAND = re.compile(
    r"(\bumbp (serve|disk|trace|explain|doctor|size|check) (?=[-{]|shared|standalone|master)"
    r"|\b(sysctl|echo|tar|kubectl|docker|ss|ip|rdma) (?=[-{]|vm\.|net\.)|\{command\} )"
    r"(?P<arguments>[^`,;:]*)"
)
QUOTED, NUMBER = "{quoted}", "{number}"
# These compute their arguments so that others lose nothing, and each has a test of its own.
ONE_PLACE = {
    r"umbp disk \S+ --remove": "umbp/backends/cache/disk/folder.py",
    r"\bsysctl |\becho ": "umbp/machine/huge_pages.py",
}


def shown(part):
    if isinstance(part, ast.Constant):
        return part.value
    source = ast.unparse(part.value)
    if source.startswith("shell_word("):
        return QUOTED
    if part.format_spec and ast.unparse(part.format_spec) == "f'd'":
        return NUMBER
    return "{command}" if source == "command" else "{raw}"


def messages(source):
    """Yields each string that is no docstring, with a placeholder for each value in it."""
    nodes, inner = list(ast.walk(ast.parse(source))), set()
    for node in nodes:
        if isinstance(node, ast.Expr):
            inner.add(node.value)
        elif isinstance(node, ast.JoinedStr):
            inner.update(node.values)
    for node in (one for one in nodes if one not in inner):
        if isinstance(node, ast.JoinedStr):
            yield "".join(map(shown, node.values))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield re.sub(r"%[sr]", "{raw}", node.value)


def faults(file, source):
    for text in messages(source):
        is_misplaced = any(re.search(one, text) and file != own for one, own in ONE_PLACE.items())
        is_unquoted = any("{raw}" in one["arguments"] for one in COMMAND.finditer(text))
        if HARMFUL.search(text) or is_misplaced or is_unquoted:
            yield file, text


def test_no_message_has_a_harmful_command_or_an_unquoted_argument():
    files = {str(one.relative_to(ROOT)): one.read_text() for one in ROOT.glob("umbp/**/*.py")}
    assert files.keys() >= set(ONE_PLACE.values())
    assert [one for file, source in files.items() for one in faults(file, source)] == []


def test_no_file_for_a_deployment_has_a_harmful_command():
    texts = {one.name: one.read_text() for one in (ROOT / "deploy").iterdir() if one.is_file()}
    assert texts
    assert {name: found[0] for name, one in texts.items() if (found := HARMFUL.search(one))} == {}


@pytest.mark.parametrize(
    "source",
    [
        'fail(f"must have 0700 (chmod 700 {shell_word(path)})")',
        'fail("run chown " "-R 0 on it")',
        'fail(f"run kill {process_id}")',
        'fail(f"run sysctl vm.nr_hugepages={needed:d}")',
        'fail(f"run umbp disk {shell_word(path)} --remove")',
        'fail(f"start `umbp serve shared --address {address}`")',
        'logger.warning("show it with umbp trace %s", path)',
    ],
)
def test_the_rule_finds_such_advice(source):
    assert list(faults("umbp/new.py", source))

# SPDX-License-Identifier: Apache-2.0
"""The options, flags, metrics and public names of earlier releases still work."""

import importlib
import logging
import operator

import attrs
import public_surface
import pytest
from old_releases import RELEASES

from umbp.backends.base import LookupPart
from umbp.compat import options as old_options
from umbp.compat.imports import MOVED_MODULES
from umbp.connector.start.config import read_options
from umbp.options import option, option_table, parse_options

pytestmark = pytest.mark.shared


def facts(release, kind):
    lines = (RELEASES / release / "surface.txt").read_text().splitlines()
    found = {line for line in lines if line.startswith(f"{kind} ")}
    assert found
    return found


def test_options_stay_or_are_retired(release, monkeypatch):
    backends = {line.split()[1] for line in facts(release, "option")}
    monkeypatch.setattr(public_surface, "BACKENDS", backends)
    gone = facts(release, "option") - set(public_surface.options())
    assert {line.split()[-1] for line in gone} <= old_options.RETIRED.keys()


def test_commands_and_flags_stay(release):
    assert facts(release, "flag") - set(public_surface.flags()) == set()


def test_metrics_keep_their_labels_and_the_values_of_these(release):
    assert facts(release, "metric") - set(public_surface.metrics()) == set()


def test_public_names_stay_and_take_the_same_arguments(release):
    broken = []
    for line in sorted(facts(release, "name")):
        _, module, path, *before = line.split()
        if path.startswith("WatchedPool."):  # It passes on every method of its pool.
            module, path = "umbp.backends.base", path.replace("Watched", "Worker")
        try:
            value = operator.attrgetter(path)(importlib.import_module(module))
        except AttributeError:
            broken.append(f"{module}.{path} is gone")
            continue
        now = public_surface.parameters(value)
        # LookupPart has two signatures, and a test of its own.
        if value is not LookupPart and not takes_old_calls(before, now):
            broken.append(f"{module}.{path} took {before}, and takes {now}")
    assert not broken, "\n".join(broken)


def takes_old_calls(before, now):
    def named(parameters, keep=lambda _: True):
        return [one.strip("*=") for one in parameters if keep(one)]

    old_order, order = (named(side, lambda one: one[0] != "*") for side in (before, now))
    old_needed, needed = (set(named(side, lambda one: one[-1] != "=")) for side in (before, now))
    has_all = set(named(before)) <= set(named(now))
    return has_all and order[: len(old_order)] == old_order and needed <= old_needed


def test_a_lookup_part_takes_hashes_in_both_forms():
    for part in (
        LookupPart(3, [b"ab", b"cd"]),
        LookupPart(group_index=3, hashes=[b"ab", b"cd"]),
        LookupPart(3, 2, b"abcd"),
        LookupPart(3, hash_bytes=2, hashes=b"abcd"),
    ):
        assert (part.group_index, part.hash_bytes, part.hashes) == (3, 2, [b"ab", b"cd"])


def test_an_old_import_path_gives_the_same_module():
    for old, new in MOVED_MODULES.items():
        assert importlib.import_module(old) is importlib.import_module(new)
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("umbp.backends.never_there")


@pytest.mark.parametrize(
    ("others", "name", "value"),
    [
        ({}, "lookup_instance", "second"),
        ({"backend": "embedded"}, "use_shared_memory", True),
        (
            {"backend": "distributed", "master_address": "127.0.0.1:1", "trust_network": True},
            "cache_remote_fetches",
            False,
        ),
    ],
)
def test_a_retired_option_is_accepted_with_one_warning(others, name, value, caplog):
    old_options._warn.cache_clear()
    with caplog.at_level(logging.WARNING, "umbp"):
        for _ in range(2):
            assert read_options({**others, name: value}) == read_options(others)
    (message,) = caplog.messages
    assert message.startswith(f"option {name} is {value!r} and has no effect")


@attrs.frozen
class OwnOptions:
    use_shared_memory: bool = option(False, help="This | that.")


def test_a_backend_keeps_its_own_option_with_a_retired_name():
    assert parse_options({"use_shared_memory": True}, OwnOptions)[0].use_shared_memory


def test_options_are_still_shown_as_a_markdown_table():
    row = option_table(OwnOptions).splitlines()[-1]
    assert row == r"| `use_shared_memory` | bool | `false` |  | This \| that. |"


def test_a_wrong_option_is_a_value_error():
    with pytest.raises(ValueError, match="timeout_ms is 0"):
        read_options({"timeout_ms": 0})

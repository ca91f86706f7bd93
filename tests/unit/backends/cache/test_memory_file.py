# SPDX-License-Identifier: Apache-2.0
"""Files in memory need nothing from module ``os`` that conda-forge's Python lacks."""

import errno
import mmap
import os

import pytest

from umbp.backends.cache.memory_file import create_memory_file


@pytest.fixture(autouse=True)
def as_in_conda(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)


@pytest.fixture
def file():
    with open(create_memory_file("pool"), "r+b", buffering=0) as opened:
        yield opened


def test_a_new_file_is_empty_and_shows_its_name_but_has_no_path(file):
    found = os.fstat(file.fileno())
    assert (found.st_size, found.st_nlink) == (0, 0)
    assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:pool")


def test_whoever_opens_the_descriptor_shares_the_pages(file):
    file.truncate(mmap.PAGESIZE)
    path = f"/proc/self/fd/{file.fileno()}"
    with open(path, "r+b") as again, mmap.mmap(again.fileno(), 0) as pages:
        pages[:2] = b"kv"
    assert file.read(2) == b"kv"


def test_a_program_that_the_engine_starts_does_not_keep_the_memory(file):
    assert not os.get_inheritable(file.fileno())


def test_a_refusal_raises_the_kernel_s_error():
    with pytest.raises(OSError, match="Invalid argument") as caught:
        create_memory_file("too long" * 100)
    assert caught.value.errno == errno.EINVAL

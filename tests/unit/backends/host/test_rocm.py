# SPDX-License-Identifier: Apache-2.0
"""On ROCm, the ranks of backend ``memory`` share a pool only on request."""

import sys

import pytest

from umbp.backends.memory import MemoryBackend, MemoryOptions


@pytest.mark.parametrize(
    ("hip", "chosen", "is_shared"),
    [(None, None, True), (None, False, False), ("7.2", None, False), ("7.2", True, True)],
)
def test_the_default_follows_the_build_of_pytorch(tmp_path, monkeypatch, hip, chosen, is_shared):
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch" / "__init__.py").write_text("raise AssertionError('takes seconds')")
    (tmp_path / "torch" / "version.py").write_text(f"hip = {hip!r}")
    monkeypatch.syspath_prepend(tmp_path)
    for name in ("torch", "torch.version"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    assert MemoryBackend.keeps_one_copy(MemoryOptions(dedup_tp_replicated_kv=chosen)) is is_shared

# SPDX-License-Identifier: Apache-2.0
"""One module knows how the releases of vLLM differ, and refuses those outside the range."""

import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import vllm
from vllm.v1.core.block_pool import BlockPool

import umbp
from lab.cache_groups import Layer
from umbp.connector import vllm_compat
from umbp.errors import ConfigError

from .group_bench import config_of

pytestmark = pytest.mark.oldest

LATENT = Layer(16, is_latent=True)
PACKAGE = Path(umbp.__file__).parent

# Objects that are vLLM's, by the names that they have in umbp.
PROBES = re.compile(
    r"(?:getattr|hasattr)\(\s*(?:vllm\w*|kv_cache_\w+|coordinator|manager|group|spec|request|parallel"
    r"|model|cache_config|scheduler_config|block_pool|KVConnector\w*|speculative|attention)\b"
    r"|vllm\.__version__|__struct_fields__|__dataclass_fields__|inspect\.signature"
)


@pytest.mark.parametrize(
    ("version", "is_refused"),
    [
        ("0.30.2", True),
        ("0.31.0", False),
        ("0.35.1.dev7+gabc", False),
        ("0.36.0", False),
        ("0.37.0", True),
        ("1.0.0", True),
        ("0.1.dev12+gabc", False),
        ("dev", False),
    ],
)
def test_releases_outside_the_range_are_refused(
    monkeypatch: pytest.MonkeyPatch, version: str, is_refused: bool
) -> None:
    monkeypatch.setattr(vllm, "__version__", version)
    monkeypatch.delenv(vllm_compat.ALLOW_ANY, raising=False)
    if is_refused:
        with pytest.raises(ConfigError, match=r"supported: 0\.31 to 0\.36") as refusal:
            vllm_compat.check_release()
        assert "\n" not in str(refusal.value)
        monkeypatch.setenv(vllm_compat.ALLOW_ANY, "1")
    vllm_compat.check_release()


@pytest.mark.slow
def test_the_connector_is_refused_before_it_is_imported() -> None:
    code = (
        "import vllm, umbp.connector, sys\n"
        "vllm.__version__ = '0.99.0'\n"
        "try:\n    umbp.connector.UMBPConnector\n"
        "except Exception as error:\n    print(type(error).__name__, error)\n"
        "print('umbp.connector.connector' in sys.modules)"
    )
    # `make next` sets the variable for all tests.
    variables = {name: value for name, value in os.environ.items() if name != vllm_compat.ALLOW_ANY}
    command = [sys.executable, "-c", code]
    ended = subprocess.run(
        command, env=variables, capture_output=True, text=True, check=True, timeout=120
    )
    refusal, is_imported = ended.stdout.splitlines()[-2:]
    assert refusal.startswith("ConfigError vLLM 0.99.0 is not supported")
    assert is_imported == "False"


def test_no_other_module_asks_which_vllm_it_runs_on() -> None:
    found = [
        f"{path.relative_to(PACKAGE)}: {match.group()}"
        for path in sorted(PACKAGE.rglob("*.py"))
        if path.parent.name != "vllm_compat"
        for match in PROBES.finditer(path.read_text(encoding="utf-8"))
    ]
    assert found == []


def test_the_free_queue_of_a_supported_vllm_is_known() -> None:
    pool = BlockPool(8, True, 16)
    before = vars(pool.free_block_queue).copy()
    assert vllm_compat.can_insert_free_blocks(pool)
    assert vars(pool.free_block_queue) == before


def test_a_free_queue_of_another_shape_is_not_edited(monkeypatch: pytest.MonkeyPatch) -> None:
    pool = BlockPool(8, True, 16)
    queue = pool.free_block_queue
    queue.another_field = None
    assert not vllm_compat.can_insert_free_blocks(pool)
    del queue.another_field
    monkeypatch.setattr(type(queue), "popleft_n", lambda self, count: [])
    assert not vllm_compat.can_insert_free_blocks(pool)
    monkeypatch.undo()
    monkeypatch.delattr(type(queue), "iter_blocks_after")
    assert not vllm_compat.can_insert_free_blocks(pool)


@pytest.mark.parametrize(
    ("layers", "tensor", "context", "equal"),
    [
        ([LATENT], 4, 1, True),
        ([LATENT], 1, 1, False),
        ([LATENT], 4, 2, False),  # Each rank has other tokens.
        ([Layer(16)], 4, 1, False),
        ([LATENT, Layer(16, is_state=True)], 4, 1, False),
        ([LATENT, Layer(16, is_scratch=True)], 4, 1, True),
    ],
)
def test_ranks_hold_equal_kv_if_all_stored_layers_are_latent(
    layers: list[Layer], tensor: int, context: int, equal: bool
) -> None:
    parallel = SimpleNamespace(
        tensor_parallel_size=tensor,
        world_size=tensor,
        prefill_context_parallel_size=1,
        decode_context_parallel_size=context,
    )
    config = SimpleNamespace(parallel_config=parallel)
    assert vllm_compat.ranks_hold_equal_kv(config, config_of(*layers)) is equal

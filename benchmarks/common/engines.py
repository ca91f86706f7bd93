# SPDX-License-Identifier: Apache-2.0
"""Configurations of vLLM engines that differ only in their connector."""

import contextlib
import json
import os
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import attrs

LLAMA_8B: Final = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "vocab_size": 128256,
    "max_position_embeddings": 131072,
    "rms_norm_eps": 1e-5,
    "rope_theta": 500000.0,
    "tie_word_embeddings": False,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
SMALL: Final = LLAMA_8B | {
    "hidden_size": 256,
    "intermediate_size": 1024,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 64,
    "vocab_size": 1024,
}
GRAPH_TOKENS: Final = (1, 2, 4, 8, 16, 24, 32, 64, 96, 128, 192, 256, 320, 384, 512)
"""Sizes of the steps that run as captured graphs. vLLM's default has more, and starts slowly."""


@attrs.frozen
class Connector:
    """A connector to measure.

    Attributes:
        name: Its name in the output.
        transfer_config: Keywords of vLLM's ``KVTransferConfig``; None for no connector.
        source: Folder of the checkout whose umbp the engine uses. Empty: this checkout.
    """

    name: str
    transfer_config: dict[str, Any] | None
    source: str = ""

    def with_options(self, changes: Sequence[str]) -> "Connector":
        """Returns a copy with the options in ``changes``, such as ``lazy_offload=true``."""
        if not changes or self.transfer_config is None:
            return self
        key = "kv_connector_extra_config"
        options = dict(map(read_option, changes))
        config = self.transfer_config | {key: self.transfer_config[key] | options}
        return attrs.evolve(self, name=":".join([self.name, *changes]), transfer_config=config)


def read_option(text: str) -> tuple[str, Any]:
    """Returns the name and the value in a text such as ``lazy_offload=true``."""
    name, _, value = text.partition("=")
    try:
        return name, json.loads(value)
    except ValueError:
        raise ValueError(f"option {text!r} must be NAME=JSON, such as lazy_offload=true") from None


STANDALONE: Final = "umbp standalone"
FLOOR: Final = "floor"
"""An engine without a connector, whose KV memory holds everything."""


def umbp(backend: str, **options: Any) -> dict[str, Any]:
    """Returns the configuration of umbp's connector for a backend."""
    return {
        "kv_connector": "UMBPConnector",
        "kv_connector_module_path": "umbp.connector",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {"backend": backend, **options},
    }


def peer(name: str, **options: Any) -> dict[str, Any]:
    """Returns the configuration of one of vLLM's own connectors."""
    return {"kv_connector": name, "kv_role": "kv_both", "kv_connector_extra_config": options}


def v1_umbp(capacity_bytes: int) -> dict[str, Any]:
    """Returns the configuration of the umbp connector that comes with vLLM.

    The configuration names the module, because vLLM 0.33 has not registered the connector.
    """
    options = {"total_capacity_bytes": capacity_bytes, "lookup_instance": "benchmark"}
    module = "vllm.distributed.kv_transfer.kv_connector.v1.umbp.connector"
    return peer("UMBPStoreConnector", **options) | {"kv_connector_module_path": module}


def connectors(capacity_bytes: int) -> dict[str, Connector]:
    """Returns all connectors that can be measured, by name."""
    configs = {
        "none": None,
        "umbp memory": umbp("memory", total_capacity_bytes=capacity_bytes),
        "umbp embedded": umbp("embedded", total_capacity_bytes=capacity_bytes),
        "SimpleCPUOffload": peer("SimpleCPUOffloadConnector", cpu_bytes_to_use=capacity_bytes),
        "Offloading": peer("OffloadingConnector", cpu_bytes_to_use=capacity_bytes),
        "v1/umbp": v1_umbp(capacity_bytes),
    }
    return {name: Connector(name, config) for name, config in configs.items()}


def checkout(path: Path, capacity_bytes: int) -> Connector:
    """Returns a connector that uses the checkout of umbp in ``path``, with backend ``memory``."""
    source = path.resolve()
    config = umbp("memory", total_capacity_bytes=capacity_bytes)
    return Connector(source.name, config, str(source))


def chosen_connectors(
    stack: contextlib.ExitStack, names: str, capacity_bytes: int
) -> list[Connector]:
    """Returns the connectors for a text such as ``none,umbp memory:lazy_offload=true``.

    Starts MORI's server if a connector needs it. The server stops when ``stack`` is closed.

    Raises:
        ValueError: A name is unknown, or the server does not start.
    """
    known = connectors(capacity_bytes) | {FLOOR: Connector(FLOOR, None)}
    wanted = [name.split(":") for name in names.split(",")]
    unknown = sorted({base for base, *_ in wanted} - {*known, STANDALONE})
    if unknown:
        raise ValueError(f"--connectors has {unknown}, expected some of {[*known, STANDALONE]}")
    if any(base == STANDALONE for base, *_ in wanted):
        from benchmarks.common.server import standalone_server
        from umbp.errors import UmbpError

        try:
            options = stack.enter_context(standalone_server(capacity_bytes))
        except UmbpError as error:
            raise ValueError(f"{error}; or leave {STANDALONE!r} out of --connectors") from None
        known[STANDALONE] = Connector(STANDALONE, umbp("standalone", **options))
    return [known[base].with_options(changes) for base, *changes in wanted]


@attrs.frozen
class EngineShape:
    """The configuration that all engines share, so that only the connector differs.

    Attributes:
        model: Folder of the model. Its weights are dummies, because only times matter.
        device: ``"cuda"`` or ``"cpu"``.
        max_tokens: Highest number of tokens in a request.
        kv_tokens: Tokens that fit into the engine's KV memory.
        tensor_parallel: Number of ranks.
        step_tokens: Highest number of tokens in a step. None: ``max_tokens``.
    """

    model: str
    device: str
    max_tokens: int
    kv_tokens: int
    tensor_parallel: int = 1
    step_tokens: int | None = None

    @property
    def block_tokens(self) -> int:
        """The size of a KV block. vLLM needs larger blocks on a CPU than on a GPU."""
        return 16 if self.device == "cuda" else 32

    @property
    def dtype(self) -> str:
        """The type of weights and KV. Many CPUs need ten times as long for bfloat16."""
        return "bfloat16" if self.device == "cuda" else "float32"

    def arguments(self, connector: Connector) -> dict[str, Any]:
        """Returns the keywords of vLLM's ``EngineArgs``."""
        from vllm.config import KVTransferConfig

        keywords: dict[str, Any] = {}
        if self.device == "cuda":
            # Graphs for decoding and short prefills, without torch.compile, which takes minutes.
            keywords["compilation_config"] = {
                "mode": 0,
                "cudagraph_mode": "FULL_AND_PIECEWISE",
                "cudagraph_capture_sizes": list(GRAPH_TOKENS),
            }
            # With a fixed size of KV memory, this is only the share that must be free at the start.
            keywords["gpu_memory_utilization"] = 0.05
            kv_bytes = self.kv_tokens * self.token_bytes
            keywords["kv_cache_memory_bytes"] = kv_bytes // self.tensor_parallel
        else:
            keywords["enforce_eager"] = True
            keywords["num_gpu_blocks_override"] = self.kv_tokens // self.block_tokens
        if connector.transfer_config is not None:
            keywords["kv_transfer_config"] = KVTransferConfig(**connector.transfer_config)
        return {
            "model": self.model,
            "load_format": "dummy",  # Only times matter, not the output.
            "skip_tokenizer_init": True,
            "dtype": self.dtype,
            "block_size": self.block_tokens,
            "max_model_len": self.max_tokens,
            "worker_cls": "benchmarks.common.worker.WaitingWorker",
            "max_num_batched_tokens": self.step_tokens or self.max_tokens,
            "max_num_seqs": 64,
            "seed": 0,
            "tensor_parallel_size": self.tensor_parallel,
            **keywords,
        }

    @property
    def token_bytes(self) -> int:
        """Bytes of KV for one token, on all ranks together."""
        config = json.loads((Path(self.model) / "config.json").read_text())
        heads = config["num_key_value_heads"]
        value_bytes = 2 if self.dtype == "bfloat16" else 4
        return int(2 * value_bytes * config["num_hidden_layers"] * heads * config["head_dim"])


@contextlib.contextmanager
def model_folder(*, small: bool) -> Iterator[str]:
    """Yields the folder of a model without weights."""
    config = (SMALL if small else LLAMA_8B) | {"torch_dtype": "bfloat16"}
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / "config.json").write_text(json.dumps(config))
        yield folder


def set_environment(device: str) -> None:
    """Sets the variables that engines inherit. vLLM reads some of them when it is imported."""
    if device == "cuda":
        os.environ["VLLM_USE_BREAKABLE_CUDAGRAPH"] = "1"
    if not Path("/dev/kfd").exists():
        # MORI's gather kernel runs only on AMD GPUs. umbp turns it off elsewhere, v1/umbp does not.
        os.environ.setdefault("UMBP_DRAM_GATHER_KERNEL", "0")
    # On a CPU, vLLM would bind threads differently if an engine has a connector.
    os.environ.setdefault("VLLM_CPU_OMP_THREADS_BIND", "nobind")
    os.environ.setdefault("VLLM_NO_USAGE_STATS", "1")

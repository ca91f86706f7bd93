# SPDX-License-Identifier: Apache-2.0
"""vLLM engines that differ only in their connector, each in its own process.

They all stay up and take turns, so that other load on the machine affects every one of them.
"""

import contextlib
import json
import multiprocessing
import os
import re
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

import attrs
import torch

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
PATIENCE_S: Final = 300.0
CLOSING_S: Final = 20.0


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
        pairs = (change.partition("=") for change in changes)
        options = {name: json.loads(value) for name, _, value in pairs}
        config = self.transfer_config | {key: self.transfer_config[key] | options}
        return attrs.evolve(self, name=":".join([self.name, *changes]), transfer_config=config)


STANDALONE: Final = "umbp standalone"
"""Measured only if the user names it, because a seventh engine would not fit on the GPU."""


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
        ValueError: A name is unknown.
    """
    known = connectors(capacity_bytes)
    wanted = [name.split(":") for name in names.split(",")]
    unknown = sorted({base for base, *_ in wanted} - {*known, STANDALONE})
    if unknown:
        raise ValueError(f"--connectors has {unknown}, expected some of {[*known, STANDALONE]}")
    if any(base == STANDALONE for base, *_ in wanted):
        from benchmarks.common.server import standalone_server

        options = stack.enter_context(standalone_server(capacity_bytes))
        known[STANDALONE] = Connector(STANDALONE, umbp("standalone", **options))
    return [known[base].with_options(changes) for base, *changes in wanted]


@attrs.frozen
class EngineShape:
    """The configuration that all engines share, so that only the connector differs.

    Attributes:
        model: Folder of the model. Its weights are dummies, because only times matter.
        device: ``"cuda"`` or ``"cpu"``.
        max_tokens: Highest number of tokens in a request, and in a step.
        kv_tokens: Tokens that fit into the engine's KV memory.
        tensor_parallel: Number of ranks.
    """

    model: str
    device: str
    max_tokens: int
    kv_tokens: int
    tensor_parallel: int = 1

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
            # Captured decode graphs without torch.compile, which would take minutes.
            keywords["compilation_config"] = {"mode": 0, "cudagraph_mode": "FULL_DECODE_ONLY"}
            # The share of GPU memory that must be free when this engine starts, beside the others.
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
            "max_num_batched_tokens": self.max_tokens,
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


def serve(
    connection: Connection, open_engine: Callable[[Connector], Any], connector: Connector, log: str
) -> None:
    """Starts an engine. Then executes each method call that arrives through ``connection``."""
    # vLLM's own processes join this group, and end with it.
    os.setsid()
    descriptor = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    os.dup2(descriptor, 1)
    os.dup2(descriptor, 2)
    if connector.source:
        # For this process, and for those that vLLM starts.
        sys.path.insert(0, connector.source)
        os.environ["PYTHONPATH"] = f"{connector.source}:{os.environ.get('PYTHONPATH', '')}"
    try:
        engine = open_engine(connector)
        connection.send((None, None))
        while True:
            method, arguments = connection.recv()
            connection.send((None, getattr(engine, method)(*arguments)))
            if method == "close":
                return
    except BaseException as error:
        traceback.print_exc()
        sys.stdout.flush()
        with suppress(OSError):  # The benchmark may have been killed.
            connection.send((f"{type(error).__name__}: {error}", None))
        # An engine that has failed might not let its processes end.
        os.killpg(0, signal.SIGKILL)


class Child:
    """An engine's process.

    Args:
        open_engine: Creates the engine. The new process calls this function.
        connector: The connector of this engine.
        log_path: The file for its output.
    """

    def __init__(
        self, open_engine: Callable[[Connector], Any], connector: Connector, log_path: Path
    ) -> None:
        context = multiprocessing.get_context("spawn")
        self.name = connector.name
        self.log_path = log_path
        self._connection, theirs = context.Pipe()
        self._process = context.Process(
            target=serve, args=(theirs, open_engine, connector, str(log_path)), daemon=False
        )
        self._process.start()
        theirs.close()

    def wait(self, patience_s: float = PATIENCE_S) -> Any:
        """Waits until the engine has started, or has finished a call. Returns the call's result."""
        if not self._connection.poll(patience_s):
            raise RuntimeError(f"{self.name} did not answer; see {self.log_path}")
        try:
            failure, result = self._connection.recv()
        except EOFError:
            failure, result = "the process ended", None
        if failure is not None:
            # The cause is often in another process of the engine, and far above the end of the log.
            log = self.log_path.read_text(errors="replace")
            causes = dict.fromkeys(re.findall(r"\w*Error: .+", log))
            raise RuntimeError("\n  ".join([f"{self.name}: {failure}", *causes]))
        return result

    def call(self, method: str, *arguments: Any) -> Any:
        """Calls a method of the engine."""
        self._connection.send((method, arguments))
        return self.wait()

    def ask_to_end(self) -> None:
        """Asks the engine to end, but does not wait, so that all engines end at the same time."""
        with suppress(OSError):
            self._connection.send(("close", ()))

    def end(self) -> None:
        """Waits until the process has ended, and kills the processes that it has left behind."""
        self._process.join(CLOSING_S)
        assert self._process.pid is not None
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)


@contextlib.contextmanager
def started(
    open_engine: Callable[[Connector], Any], chosen: Sequence[Connector]
) -> Iterator[list[Child]]:
    """Starts all engines at once, and yields those that have started."""
    if torch.version.cuda:
        # MORI's gather kernel runs only on AMD GPUs. umbp turns it off elsewhere, v1/umbp does not.
        os.environ.setdefault("UMBP_DRAM_GATHER_KERNEL", "0")
    # On a CPU, vLLM would bind threads differently if an engine has a connector.
    os.environ.setdefault("VLLM_CPU_OMP_THREADS_BIND", "nobind")
    logs = Path(tempfile.mkdtemp(prefix="umbp-benchmark-"))
    children: list[Child] = []
    try:
        for connector in chosen:
            log_path = logs / f"{re.sub(r'[^a-zA-Z0-9]+', '-', connector.name)}.log"
            children.append(Child(open_engine, connector, log_path))
        up = list(children)
        take_turns(up, Child.wait)
        yield up
    finally:
        for child in children:
            child.ask_to_end()
        for child in children:
            child.end()


def take_turns(children: list[Child], turn: Callable[[Child], Any]) -> dict[str, Any]:
    """Returns the result of ``turn`` for each engine. Removes failed engines from ``children``."""
    results = {}
    for child in list(children):
        try:
            results[child.name] = turn(child)
        except (RuntimeError, OSError) as error:
            print(f"left out: {error}", flush=True)
            children.remove(child)
    return results


def missing_umbp(chosen: Sequence[Connector], children: Sequence[Child]) -> list[str]:
    """Returns a line for each failed engine that uses umbp."""
    up = {child.name for child in children}
    return [
        f"{connector.name} failed"
        for connector in chosen
        if connector.name.startswith("umbp") and connector.name not in up
    ]


def report_missed(missed: Sequence[str], *, check: bool) -> int:
    """Prints each missed target and each failed engine, and returns the exit status."""
    for line in missed:
        print(f"missed: {line}")
    return 1 if missed and check else 0


def rounded(value: Any) -> Any:
    """Rounds all seconds in nested lists and dictionaries to microseconds."""
    if isinstance(value, float):
        return round(value, 6)
    if isinstance(value, dict):
        return {name: rounded(one) for name, one in value.items()}
    return [rounded(one) for one in value] if isinstance(value, list) else value


def save(path: Path | None, record: Mapping[str, Any]) -> None:
    """Writes the record of all measurements so far, if the user has named a file."""
    if path is not None:
        path.write_text(json.dumps(rounded(record)) + "\n", encoding="utf-8")


def note(text: str) -> None:
    """Prints the progress of the benchmark to stderr."""
    print(text, file=sys.stderr, flush=True)

# SPDX-License-Identifier: Apache-2.0
"""Counts the tokens that real engines restore in fixed traffic: ``workloads.py FILE``.

``make next`` runs this on two releases of vLLM, and compares the files. The soak judges answers.
"""

import json
import logging
import random
import re
import sys
import tempfile
import time
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
if __name__ == "__main__":
    sys.path[0:1] = map(str, (TESTS.parent, TESTS, TESTS / "support"))

import attrs  # noqa: E402
from soak.engines import in_process  # noqa: E402
from soak.engines.answers import text  # noqa: E402
from soak.engines.findings import Finding  # noqa: E402
from soak.engines.interface import Request  # noqa: E402
from soak.engines.models import MODELS, engine_settings  # noqa: E402
from soak.engines.processes import START_S, Processes  # noqa: E402
from soak.engines.session import wait_for  # noqa: E402

from lab.releases import vllm_is_before  # noqa: E402
from umbp.demo.random_model import make_model  # noqa: E402

SMALL_POOL = "small pool"
BLOCKS = 64
"""In the small pool, and in its engine's GPU KV cache."""
_LAYERS = 16
"""With many layers, a mistake about the size of a block costs all hits."""
_WARNINGS: dict[str, str] = {}


def chats(engine):
    """Each second turn comes after vLLM's own cache has lost the first."""
    chance, restored = random.Random(0), 0
    for length in (97, 150, 211, 275):
        prompt = text(chance, length)
        (first,) = engine.ask([Request(prompt)])
        engine.process.call(_finish_steps)
        wait_for(engine, "a reset", lambda: engine.reset(connector=False))
        (second,) = engine.ask([Request((*prompt, *first.tokens, *text(chance, 20)))])
        restored += second.cached_tokens
    return restored


def rounds(engine):
    """The prompts fit only into the KV cache and the pool together, so that must turn exclusive."""
    prompts = [text(random.Random(seed), 257) for seed in range(12)]
    restored = 0
    for prompt in prompts * 5:
        restored += engine.ask([Request(prompt, length=1)])[0].cached_tokens
        engine.process.call(_finish_steps)
    return restored


class _Listener(logging.StreamHandler):
    def emit(self, record):
        super().emit(record)
        # Each unknown release gets the warning of this module.
        if record.levelno >= logging.WARNING and not record.name.endswith("vllm_compat.release"):
            _WARNINGS[str(record.msg)] = record.getMessage()


def _listen():
    logging.getLogger("umbp").addHandler(_Listener())


def _warnings():
    return _WARNINGS


def _scheduler():
    return in_process._Program.llm.llm_engine.engine_core.engine_core.scheduler


def _assumed_blocks():
    return _scheduler().connector.scheduler_side._exclusive_blocks


def _finish_steps():
    """Steps as a server does, until all stores have ended. So timing moves few hits."""
    while _scheduler().has_requests():
        in_process._Program.llm.llm_engine.step()
        time.sleep(0.001)


@attrs.frozen
class Bench:
    processes: Processes
    weights: Path
    logs: Path

    def measure(self, name):
        """Returns a ``next_run.findings.Workload``."""
        is_small = name == SMALL_POOL
        model = "plain" if is_small else name
        arguments, variables = engine_settings(model, 1, on_gpu=False)
        config = MODELS[model].config(on_gpu=False)
        options = {"total_capacity_bytes": "512MiB", "lookup_timeout_ms": 10_000}
        if is_small:
            config["num_hidden_layers"], arguments["num_gpu_blocks_override"] = _LAYERS, BLOCKS
            token_bytes = _LAYERS * 2 * config["num_key_value_heads"] * config["head_dim"] * 4
            options["total_capacity_bytes"] = BLOCKS * arguments["block_size"] * token_bytes
        arguments["model"] = str(self.weights / name.replace(" ", "-"))
        connector = {"kv_connector": "UMBPConnector", "kv_role": "kv_both"}
        connector["kv_connector_extra_config"] = options
        result = {"restored": 0, "pool_blocks": None, "assumed_blocks": None, "warnings": {}}

        def with_umbp(engine):
            engine.process.call(make_model, Path(arguments["model"]), config, limit_s=START_S)
            engine.process.call(_listen)
            engine.start(arguments | {"kv_transfer_config": connector})
            result["warnings"] = engine.process.call(_warnings)
            if is_small:
                result["pool_blocks"] = BLOCKS
                result["assumed_blocks"] = engine.process.call(_assumed_blocks)
            result["restored"] = (rounds if is_small else chats)(engine)

        def alone(engine):
            engine.start(arguments)
            chats(engine)

        error = self._error_of(with_umbp, name, variables)
        error_alone = error and self._error_of(alone, f"{name} alone", variables)
        return result | {"error": error, "error_alone": error_alone}

    def _error_of(self, use, name, variables):
        log = self.logs / f"{name.replace(' ', '-')}.log"
        engine = in_process.InProcess(self.processes.start(log, variables))
        try:
            use(engine)
            engine.stop()
        except Finding as error:
            raised = str(error).partition(" has raised ")[2]
            return (raised or str(error)) + last_place(log.read_text(errors="replace"))
        finally:
            engine.process.kill()
        return ""


def last_place(log):
    """Names the innermost line of umbp in a traceback."""
    own = re.findall(rf'File "{re.escape(str(TESTS.parent))}/(umbp/.+)", line (\d+)', log)
    return ", at {}:{}".format(*own[-1]) if own else ""


def main(path):
    names = [name for name, one in MODELS.items() if not vllm_is_before(*one.release)]
    logs, results = path.with_suffix(""), {}
    logs.mkdir(exist_ok=True)
    processes = Processes(logs / "imports.log", on_gpu=False)
    try:
        with tempfile.TemporaryDirectory(prefix="umbp-next-") as weights:
            for name in (*names, SMALL_POOL):
                print(f"starting the engine {name!r}", flush=True)
                results[name] = Bench(processes, Path(weights), logs).measure(name)
    finally:
        processes.stop()
    path.write_text(json.dumps(results, indent=1), encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))

# SPDX-License-Identifier: Apache-2.0
"""Times a trainer's calls on an engine with umbp, beside the same engine without a connector.

python benchmarks/trainer [--models deep,experts,adapters] [--rounds 3] [--json FILE] [--check]
"""

import argparse
import contextlib
import multiprocessing
import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, Final

import attrs

from benchmarks.common.measure import origin
from benchmarks.common.results import note, report_missed, save
from benchmarks.trainer import engine
from benchmarks.trainer.engine import Case, Sample
from umbp.demo.random_model import make_model

DEEP: Final = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 128,
    "intermediate_size": 128,
    "num_hidden_layers": 32,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "vocab_size": 512,
    "max_position_embeddings": 4096,
}
EXPERTS: Final = DEEP | {
    "architectures": ["Qwen3MoeForCausalLM"],
    "model_type": "qwen3_moe",
    "num_hidden_layers": 8,
    "num_experts": 64,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 128,
}

_SHAPES: Final = {
    "whole": {"is_whole": True},
    "whole, request": {"is_whole": True, "has_request": True},
    "each tensor": {},
    "each tensor, request": {"has_request": True},
    "each tensor, request, resets": {"has_request": True, "has_resets": True},
}
CASES: Final = {
    **{
        f"{way}, {name}": Case(way, **shape)
        for way in ("load_weights", "copies")
        for name, shape in _SHAPES.items()
    },
    "apply_model, each tensor": Case("apply_model"),
    "reload_weights": Case("reload_weights"),
    "status": Case("status", is_update=False),
    "status, request": Case("status", has_request=True, is_update=False),
    "reset": Case("reset", is_update=False),
    "sleep and wake": Case("sleep", is_update=False),
}
MODELS: Final = {
    "deep": (DEEP, CASES),
    "experts": (EXPERTS, CASES),
    "adapters": (DEEP, {"add, use and remove": Case("adapter", is_update=False)}),
}
ENGINES: Final = {"alone": None, "umbp": {"total_capacity_bytes": "256MiB"}}
RATIO_MAX: Final = 1.5
FREE_READS: Final = 2


@contextlib.contextmanager
def open_engines(model: Path, tensors: int, *, has_lora: bool) -> Iterator[dict[str, Any]]:
    with contextlib.ExitStack() as stack:
        engines = {}
        for name, options in ENGINES.items():
            process = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
            engines[name] = stack.enter_context(process)
            process.submit(engine.start, model, options, tensors, has_lora).result()
        yield engines


def ratio(samples: Mapping[str, Sequence[Sample]]) -> float:
    """Returns the median of the rounds' ratios, without the time of umbp's first two reads."""
    return statistics.median(
        (ours.seconds - sum(ours.reads_s[:FREE_READS])) / alone.seconds
        for alone, ours in zip(samples["alone"], samples["umbp"], strict=True)
    )


def is_within_limit(samples: Mapping[str, Sequence[Sample]]) -> bool:
    """umbp may add the time of two reads, whether it spends that on reads or on listings."""
    reads_s = [read_s for one in samples["umbp"] for read_s in one.reads_s]
    allowed_s = FREE_READS * statistics.median(reads_s or [0.0])
    return median_s(samples["umbp"]) <= RATIO_MAX * median_s(samples["alone"]) + allowed_s


def median_s(samples: Sequence[Sample]) -> float:
    return statistics.median(one.seconds for one in samples)


def row(name: str, samples: Mapping[str, Sequence[Sample]]) -> str:
    alone_ms, umbp_ms = (1e3 * median_s(samples[side]) for side in ENGINES)
    reads = max(len(one.reads_s) for one in samples["umbp"])
    return (
        f"{name:<44}{samples['umbp'][0].call_count:>6}{alone_ms:>10.0f}{umbp_ms:>9.0f}"
        f"{reads:>7}{ratio(samples):>15.2f}"
    )


def main() -> int:
    """Runs the benchmark, and returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--models", default=",".join(MODELS), help="default: %(default)s")
    parser.add_argument("--tensors", type=int, default=300, help="of an update, one in each call")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", type=Path, help="write all samples to this file")
    parser.add_argument("--check", action="store_true", help="fail if a limit is exceeded")
    arguments = parser.parse_args()
    models = arguments.models.split(",")
    if set(models) - MODELS.keys():
        parser.error(f"--models takes {', '.join(MODELS)}")
    if arguments.rounds < 1 or not engine.STEPPED_SHARE <= arguments.tensors <= 5000:
        parser.error(f"give positive --rounds, and {engine.STEPPED_SHARE} to 5000 --tensors")
    record: dict[str, Any] = {"origin": origin(["torch", "vllm"], sys.argv[1:]), "models": {}}
    missed = []
    for model in models:
        note(f"starting: {model}")
        (config, cases), has_lora = MODELS[model], model == "adapters"
        with (
            tempfile.TemporaryDirectory() as folder,
            open_engines(
                make_model(Path(folder), config), arguments.tensors, has_lora=has_lora
            ) as engines,
        ):
            print(f"{model:<44} calls  alone ms  umbp ms  reads  without reads")
            for name, case in cases.items():
                samples: dict[str, list[Sample]] = {side: [] for side in engines}
                for side in [*engines] * arguments.rounds:
                    samples[side].append(engines[side].submit(engine.run, case).result())
                print(row(name, samples), flush=True)
                if case.is_update and not is_within_limit(samples):
                    missed.append(f"{model}, {name}: the update takes too long")
                record["models"].setdefault(model, {})[name] = {
                    side: [attrs.asdict(one) for one in some] for side, some in samples.items()
                }
                save(arguments.json, record)
    return report_missed(missed, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())

# SPDX-License-Identifier: Apache-2.0
"""The steps for a machine, the most valuable first.

The first part checks the tokens of copies, points and pools, and then measures umbp beside vLLM
alone and its fastest peer. The second part checks the other tokens, and measures the other
engines.
"""

import enum
import json
import sys
from collections.abc import Mapping, Sequence
from typing import Final

import attrs

from benchmarks.serve.cases import DOCUMENTS, RESTORE, UNDER_LOAD
from benchmarks.serve.engines import (
    EMBEDDED,
    FLOOR,
    LMCACHE,
    OURS,
    SHARED,
    STANDALONE,
    WINDOWED,
    is_installed,
)
from benchmarks.serve.main import make_parser
from benchmarks.serve.models import HYBRID, PLAIN, WINDOWS
from benchmarks.serve.plan import Start, plan
from gpu_run.folder import Folder
from gpu_run.machine import GIB, Machine

PROBES: Final = "probes"

_ENGINE_GPU_BYTES: Final = 4 * GIB
_ENGINE_HOST_BYTES: Final = 7 * GIB
"""Estimates for an engine with a tiny model, and for the test that drives it."""
_PROBES_BYTES: Final = (26 * GIB, 40 * GIB)
"""What the probes take of the GPU and of the host."""
_RANK_POOL_GIB: Final = 208
"""A rank's pool in the manual's recipe for eight MI355X."""
_CORES_OF_A_SERVER: Final = 4
_SOAK_MINUTES: Final = {"cuda": 5, "cpu": 1}
_OPTIONAL_ENGINES: Final = {EMBEDDED: "MORI", STANDALONE: "MORI", LMCACHE: "LMCache"}
_SIMPLE: Final = "SimpleCPUOffload"
_OFFLOADING: Final = "Offloading"
_WITHOUT_FLASHINFER: Final = '--vllm-flag=--additional-config={"gdn_prefill_backend":"triton"}'


class Kind(enum.Enum):
    """Where a step's verdict comes from."""

    TESTS = enum.auto()
    CHECK = enum.auto()
    SOAK = enum.auto()
    COMPILE = enum.auto()
    SPEED = enum.auto()


@attrs.frozen(kw_only=True)
class Step:
    """A command, and its share of the machine.

    Attributes:
        variables: What it gets beside the variables of all steps.
        is_alone: Whether it needs the whole GPU, or measures time.
        starts: The servers of a step of the benchmark.
        left_out: Why this machine cannot run it.
        omissions: Its parts that this machine cannot run, each with the reason.
        patience_s: After this time it counts as failed, so that the others can run.
    """

    name: str
    what: str
    kind: Kind
    command: Sequence[str] = ()
    variables: Mapping[str, str] = attrs.field(factory=dict)
    cores: int = 1
    gpu_bytes: float = 0
    host_bytes: float = 0
    is_alone: bool = False
    starts: Sequence[Start] = ()
    left_out: str = ""
    omissions: Sequence[str] = ()
    patience_s: float = 1200


@attrs.frozen
class _Planner:
    machine: Machine
    folder: Folder

    def small(self, name: str, what: str, kind: Kind, command: list[str], engines: int) -> Step:
        gpu, host = engines * _ENGINE_GPU_BYTES, engines * _ENGINE_HOST_BYTES
        step = Step(name=name, what=what, kind=kind, command=command, cores=engines)
        if not self.machine.gpus:
            return step
        left_out = self.machine.shortage(gpu, host)
        return attrs.evolve(step, gpu_bytes=gpu, host_bytes=host, left_out=left_out)

    def tests(self, name: str, what: str, files: str, chosen: str = "", engines: int = 1) -> Step:
        paths = [f"tests/{'gpu' if self.machine.gpus else 'e2e'}/{one}" for one in files.split()]
        command = ["sh", "tests/gpu/run.sh", *paths, "-k", chosen, "-v", "-p", "no:cacheprovider"]
        command.append("--tb=short")  # A long traceback shows arguments, such as the environment.
        command += ["-p", "gpu_run.plugin", f"--journal={self.folder.journal(name)}"]
        step = self.small(name, what, Kind.TESTS, command, engines)
        return _unless(self.machine.lacks.get("pytest", ""), step)

    def all_gpus(self, backend: str) -> Step:
        """Takes free huge pages, or half of the free memory. The ranks hold different KV, so the
        driver counts the pool only once, and allows it."""
        machine, ranks = self.machine, len(self.machine.gpus)
        engines = ranks * _ENGINE_HOST_BYTES
        normal, huge = (
            int(min(free / ranks / GIB, _RANK_POOL_GIB)) * ranks
            for free in ((machine.host_bytes - engines) / 2, machine.huge_bytes)
        )
        gib, is_huge = max(normal, huge, ranks), huge >= max(normal, ranks)
        pool = {"total_capacity_bytes": gib * GIB, "use_hugepages": is_huge}
        what = f"a rank on each GPU fills {gib} GiB of `{backend}`{' in huge pages' * is_huge}"
        step = self.tests(f"all-gpus-{backend}", what, "test_all_gpus.py", f"[{backend}]", 2)
        host = engines + (0 if is_huge else 2 * gib * GIB)
        step = attrs.evolve(
            step,
            # The step's own limit applies, and its log shows how long the start has taken.
            command=[*step.command, "-s", "-o", "timeout=0"],
            variables={"UMBP_TEST_POOL": json.dumps(pool)},
            is_alone=True,
            patience_s=3600,
        )
        return _unless(machine.shortage(0, host), step)

    def probes(self) -> Step:
        step = self.tests(PROBES, "what a pool costs running requests", "test_probes_gpu.py")
        step = attrs.evolve(step, command=[*step.command, "-s"], is_alone=True)
        return _unless(self.machine.shortage(*_PROBES_BYTES), step)

    def check(self) -> Step:
        command = [sys.executable, "tools/gpu_run/served_check.py", self.machine.device]
        command.append(str(self.folder.check))
        return self.small("check", "`umbp check` on a served model", Kind.CHECK, command, 1)

    def soak(self) -> Step:
        """Beside the one or two engines of a scenario, each model has one without a connector."""
        command = [sys.executable, "tests/soak", "--engines", "--jobs=1", "--seed=2"]
        command.append(f"--minutes={_SOAK_MINUTES[self.machine.device]}")
        step = self.small("soak", "trainers, restarts and sick disks", Kind.SOAK, command, 5)
        return _unless(self.machine.lacks.get("pytest", ""), attrs.evolve(step, cores=2))

    def benchmark(self, flags: Sequence[str], engines: Sequence[str]) -> Step:
        """Returns a step without a name. It is left out if one of its servers does not fit."""
        flags = [*flags, f"--connectors={','.join(engines)}", f"--logs={self.folder.logs}/servers"]
        flags += ["--short"] if self.machine.gpus else ["--device=cpu", "--small", "--restores=3"]
        if self.machine.has_cuda and "FlashInfer" in self.machine.lacks:
            flags.append(_WITHOUT_FLASHINFER)  # For both models, because they share the samples.
        starts = [start for group in plan(make_parser().parse_args(flags)) for start in group]
        gpu, host = max(one.gpu_bytes for one in starts), max(one.host_bytes for one in starts)
        return Step(
            name="",
            what="",
            kind=Kind.COMPILE,
            command=[sys.executable, "benchmarks/serve", *flags],
            gpu_bytes=gpu,
            host_bytes=host,
            starts=starts,
            left_out=self.machine.shortage(gpu, host) if self.machine.gpus else "",
        )

    def compile(self, model: str, case: str, pool_share: float, *others: str) -> Step:
        """vLLM compiles once for each layout of KV, and ``OffloadingConnector`` has its own."""
        flags = [f"--models={model}", f"--cases={case}", f"--pool-share={pool_share}", "--prepare"]
        step = self.benchmark(flags, [OURS, *others])
        count = min(len(step.starts), self._at_once(step.starts))
        return attrs.evolve(
            step,
            name=f"compile-{model}",
            what="fills vLLM's compile cache for the benchmark",
            command=[*step.command, f"--at-once={count}"],
            cores=count,
            gpu_bytes=count * step.gpu_bytes,
            host_bytes=count * step.host_bytes,
        )

    def speed(self, name: str, model: str, cases: Sequence[str], others: Sequence[str]) -> Step:
        def of(engines: Sequence[str]) -> Step:
            flags = [f"--models={model}", f"--cases={','.join(cases)}", "--timeline"]
            return self.benchmark(flags, engines)

        omissions = []
        if (shortage := of([OURS]).left_out) and cases[0] == RESTORE:
            omissions.append(f"{', '.join(cases[1:])}: {shortage}")
            cases = [RESTORE]
        engines = [OURS]
        for engine in others:
            lacking = self.machine.lacks.get(_OPTIONAL_ENGINES.get(engine, ""))
            if reason := lacking or of([engine]).left_out:
                omissions.append(f"{engine}: {reason}")
            else:
                engines.append(engine)
        step = of(engines)
        saving = [f"--json={self.folder.samples}", "--resume"]
        return attrs.evolve(
            step,
            name=name,
            what=f"{step.starts[0].model.name}: {', '.join(cases)}",
            kind=Kind.SPEED,
            command=[*step.command, f"--at-once={self._at_once(step.starts)}", *saving],
            is_alone=True,
            omissions=omissions,
            patience_s=3600,
        )

    def _at_once(self, starts: Sequence[Start]) -> int:
        """The benchmark itself knows the free memory only of NVIDIA's GPUs."""
        gpu = sorted((one.gpu_bytes for one in starts), reverse=True)
        host = sorted((one.host_bytes for one in starts), reverse=True)
        count = self.machine.cores // _CORES_OF_A_SERVER
        while count > 1 and self.machine.shortage(sum(gpu[:count]), sum(host[:count])):
            count -= 1
        return max(1, count)


def _unless(reason: str, step: Step) -> Step:
    return attrs.evolve(step, left_out=step.left_out or reason)


def _alone(step: Step) -> Step:
    return attrs.evolve(step, is_alone=True)


def steps_for(machine: Machine, folder: Folder) -> list[Step]:
    """Returns all steps, also those that the machine cannot run."""
    planner = _Planner(machine, folder)
    tests, speed = planner.tests, planner.speed
    if not machine.gpus:
        chosen = "cold_cached_and_restored and memory"
        return [
            tests("restores", "a restore gives the same tokens", "test_engine_restore.py", chosen),
            planner.check(),
            planner.soak(),
            speed("speed-load", PLAIN, list(UNDER_LOAD)[-1:], []),
            speed("speed-chats", PLAIN, [RESTORE, "chat"], ["none"]),
            speed("speed-windows", WINDOWS, [DOCUMENTS], []),
        ]
    served, ranks = "test_served_gpu.py", "test_two_ranks_gpu.py"
    both = "test_backends_gpu.py test_doctor_on_gpu.py"
    copies = f"{both} test_memory_backend_gpu.py test_arrivals_gpu.py test_pinning_gpu.py"
    shared_copies, page_locks = "test_shared_backend_gpu.py", "test_page_locks_gpu.py"
    of_mori = f"{both} test_embedded_backend_gpu.py test_standalone_gpu.py test_distributed_gpu.py"
    of_mori += " test_word_sums_gpu.py"
    families = "memory and (qwen4exp or gpt-oss or kimi-k3)"
    # vLLM's defaults take 92 % of the GPU. The model is a file, and the pool has 32 GiB.
    no_readme = machine.shortage(max(28 * GIB, 0.92 * machine.gpu_total_bytes), 48 * GIB, 17 * GIB)
    no_pair = machine.shortage(20 * GIB, 32 * GIB, 15 * GIB) if machine.gpus[1:] else "one GPU"
    peers = [_SIMPLE, _OFFLOADING]
    under_load = [SHARED, WINDOWED if is_installed(WINDOWED) else _SIMPLE]
    return [
        planner.compile(HYBRID, "agent_shared", 0.3),
        planner.compile(PLAIN, "chat", 0.45, _OFFLOADING),
        planner.compile(WINDOWS, DOCUMENTS, 0.75, _OFFLOADING),
        tests("points", "resuming at windows and states", "test_points_gpu.py"),
        tests("qwen3.5", "served, with recurrent state and MTP", served, "qwen35_state_mtp"),
        # With Gemma, vLLM measures free memory, which other steps would disturb.
        tests("overlap", "slow loads beside their step", "test_overlap_gpu.py", "not gemma", 2),
        tests("copies", "bytes and order of copies", copies, "not embedded"),
        tests(
            "streams", "copies beside a busy model, and both kernels", "test_copy_streams_gpu.py"
        ),
        tests("shared", "two engines on one pool, and a new server", "test_shared_gpu.py", "", 2),
        tests("trainer", "new weights, resets, a second connector", served, "trainer"),
        tests("shared-copies", "bytes of a shared pool, and a new server", shared_copies),
        tests("page-locks", "a refused pool, and a new one beside a capture", page_locks, "", 2),
        planner.probes(),
        speed("speed-load", PLAIN, list(UNDER_LOAD), under_load),
        speed("speed-chats", PLAIN, [RESTORE, "chat", "full"], ["none", *peers]),
        speed("speed-hybrid", HYBRID, ["agent_shared"], [_SIMPLE, "none"]),
        speed("speed-agents", PLAIN, ["agent"], [_SIMPLE, "none"]),
        speed("speed-windows", WINDOWS, [DOCUMENTS], peers),
        # The second part.
        tests("qwen3", "served, with EAGLE3 and a disk", served, "qwen3_eagle3"),
        tests("deepseek", "served, with MLA and MTP", served, "deepseek_mla_mtp"),
        tests("step3.5", "served, with windows and MTP, in a chat", served, "step_chat"),
        planner.check(),
        planner.soak(),
        tests("two-ranks", "tensor parallelism on one GPU", ranks, "repeated_heads", 2),
        tests("two-stages", "pipeline stages on one GPU", ranks, "two_stages", 2),
        _unless(
            machine.lacks.get("MORI", ""),
            tests(
                "mori",
                "copies of MORI's backends",
                of_mori,
                "embedded or standalone or distributed",
            ),
        ),
        tests("families", "gpt-oss, Kimi K3, Qwen4Exp", "test_families_gpu.py", families, 3),
        _unless(no_readme, _alone(tests("readme", "the README's command", served, "readme"))),
        _unless(no_pair, _alone(tests("two-gpus", "ranks on two GPUs", "test_two_gpus.py"))),
        *(planner.all_gpus(backend) for backend in ("memory", "shared") if machine.has_rocm),
        speed("more-chats", PLAIN, [RESTORE, "chat", "full"], [SHARED, LMCACHE]),
        speed("more-agents", PLAIN, ["agent"], [_OFFLOADING, FLOOR, LMCACHE]),
        speed("more-hybrid", HYBRID, ["agent_shared", DOCUMENTS], [*peers, FLOOR, LMCACHE]),
        speed("speed-limits", PLAIN, [RESTORE, "no_hits"], [FLOOR, EMBEDDED, STANDALONE]),
    ]

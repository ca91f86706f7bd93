# SPDX-License-Identifier: Apache-2.0
"""The steps of ``make gpu`` for machines that CI does not have, and its table of speed."""

import ast
import itertools
import json
import os
import re
import subprocess
import sys
import time
from unittest import mock

import attrs
import pytest
import vllm  # noqa: F401  The tests on a GPU import it.
from gpu_run import ROOT, CannotRun, pauses
from gpu_run.folder import Folder
from gpu_run.machine import GIB, Machine, examine
from gpu_run.page import write_page
from gpu_run.runner import Runner
from gpu_run.speed_table import _sentence, speed_lines
from gpu_run.steps import Kind, Step, steps_for
from gpu_run.verdicts import judge

from benchmarks.serve.engines import WINDOWED
from benchmarks.serve.targets import TARGETS, Ratio

H200 = Machine(
    cores=16,
    host_bytes=120 * GIB,
    disk_bytes=50 * GIB,
    gpus=("H200",),
    runtime="CUDA 13.0",
    gpu_bytes=138 * GIB,
    gpu_total_bytes=140 * GIB,
)
MI355X = {"runtime": "ROCm 7.2", "gpus": ("MI355X",) * 8, "host_bytes": 2700 * GIB}
SAMPLES = ROOT / "tests/tools/serve_samples.json"
COLLECTS = """
import json, sys, pytest
for arguments in json.loads(sys.argv[1]):
    assert pytest.main([*arguments, "--collect-only", "-qq"]) == 0, arguments
"""
TORCH_ON_ROCM = """
import os, types
__version__, count = "2.9", int(os.environ["GPUS"])
version = types.SimpleNamespace(hip="7.0", cuda=None)
cuda = types.SimpleNamespace(
    is_available=lambda: count > 0,
    device_count=lambda: count,
    get_device_name=lambda _: "MI300X",
    mem_get_info=lambda _: (100 << 30, 192 << 30),
)
"""

pytestmark = [pytest.mark.slow, pytest.mark.shared]


@pytest.fixture
def folder(tmp_path):
    return Folder(tmp_path)


@pytest.fixture
def plan(folder):
    return lambda **changes: {
        step.name: step for step in steps_for(attrs.evolve(H200, **changes), folder)
    }


def left_out(steps):
    return {name: step.left_out for name, step in steps.items() if step.left_out}


def engines(step):
    return [start.engine.name for start in step.starts]


def test_an_h200_checks_tokens_before_each_part_that_measures(plan):
    steps = plan()
    assert left_out(steps) == {"two-gpus": "one GPU"}
    parts = itertools.groupby(steps, lambda name: steps[name].kind is Kind.SPEED)
    tokens, speed, _, more = (list(names) for _, names in parts)
    assert {"points", "copies", "streams", "overlap", "shared", "trainer", "qwen3.5"} < set(tokens)
    assert speed == ["speed-load", "speed-chats", "speed-hybrid", "speed-agents", "speed-windows"]
    assert all("none" in engines(steps[name]) for name in speed[1:4])  # For the README.
    assert all("--timeline" in steps[name].command for name in (*speed, *more))
    assert all(step.is_alone for step in steps.values() if step.kind is Kind.SPEED)
    assert left_out(plan(gpus=("H200", "H200"))) == {}


@pytest.mark.parametrize(("has_window", "peer"), [(True, WINDOWED), (False, "SimpleCPUOffload")])
def test_agents_under_load_start_three_servers_once(plan, monkeypatch, has_window, peer):
    monkeypatch.setattr("benchmarks.serve.engines._has_admission_window", lambda: has_window)
    step = plan()["speed-load"]
    assert engines(step) == ["umbp memory", "umbp shared", peer]
    assert "--at-once=4" in step.command
    for start in step.starts:
        assert [start.rounds_of(case) for case in start.cases] == [3, 3, 3]


def test_the_first_part_compiles_each_model_and_layout_before_it_measures(plan):
    def compiled(steps):
        """vLLM's key has the model's length and the layout of KV, but not the size of memory."""
        starts = [start for step in steps for start in step.starts]
        return {(one.model, one.max_tokens, one.engine.kind == "Offloading") for one in starts}

    steps = plan()
    prepared = compiled(step for step in steps.values() if step.kind is Kind.COMPILE)
    assert compiled(step for name, step in steps.items() if name.startswith("speed-")) <= prepared
    assert compiled([steps["more-chats"], steps["more-agents"]]) <= prepared


@pytest.mark.xslow
def test_every_step_of_tests_selects_some(plan):
    commands = [step.command[2:] for step in plan(**MI355X).values() if step.kind is Kind.TESTS]
    collected = subprocess.run(
        [
            sys.executable,
            "-c",
            f"import sys; sys.path.append('tools'){COLLECTS}",
            json.dumps(commands),
        ],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert collected.returncode == 0, collected.stdout + collected.stderr


def test_a_small_gpu_runs_what_fits(plan):
    steps = plan(gpu_bytes=23 * GIB, gpu_total_bytes=24 * GIB)
    assert left_out(steps)["readme"] == "needs 28 GiB of GPU memory, and 23 are free"
    assert {"speed-agents", "speed-hybrid"} < set(left_out(steps))
    assert not {"copies", "qwen3", "check", "speed-chats"} & set(left_out(steps))
    chats = steps["speed-chats"]
    assert {"--cases=restore", "--at-once=1"} < set(chats.command)
    assert chats.omissions == ["chat, full: needs 26 GiB of GPU memory, and 23 are free"]


def test_missing_packages_cost_only_what_needs_them(plan):
    steps = plan(lacks={"MORI": "no MORI", "LMCache": "no LMCache"})
    assert left_out(steps) == {"mori": "no MORI", "two-gpus": "one GPU"}
    assert engines(steps["speed-limits"]) == ["umbp memory", "floor"]
    assert steps["more-agents"].omissions == ["LMCache: no LMCache"]
    assert "LMCache" in engines(plan()["more-agents"])
    steps = plan(lacks={"pytest": "no pytest"})
    tests = {name for name in steps if steps[name].kind is Kind.TESTS}
    assert set(left_out(steps)) == {*tests, "soak"}


@pytest.mark.parametrize(
    ("runtime", "lacks", "is_set"),
    [
        ("CUDA 13.0", "FlashInfer", True),
        ("CUDA 13.0", "MORI", False),
        ("ROCm 7", "FlashInfer", False),
    ],
)
def test_the_hybrid_gets_tritons_kernels_where_vllm_would_miss_flashinfer(
    plan, runtime, lacks, is_set
):
    command = plan(runtime=runtime, lacks={lacks: "missing"})["speed-hybrid"].command
    assert ("gdn_prefill_backend" in " ".join(command)) is is_set


def test_the_samples_of_the_h200_give_their_table_and_name_what_has_not_worked(plan, folder):
    results = json.loads(SAMPLES.read_text())
    for entry in results["cases"].values():
        entry["failed"] = {}
    results["cases"]["restore"]["failed"] = {"Offloading": "the server has ended"}
    folder.samples.write_text(json.dumps(results))
    table = "\n".join(speed_lines(folder))
    assert "| a prompt of 8,200 tokens is reused | 234 ms | 64 ms | failed | 42 ms |" in table
    assert "| later turns of 8 agents | not measured | 217 ms (1 of 3 rounds) |" in table
    word, details = judge(plan()["speed-chats"], folder, 0)
    assert word == "failed"
    assert "restore: Offloading failed: the server has ended" in details
    assert "chat: umbp memory has 1 of 3 rounds" in details


def test_each_goal_is_a_sentence_without_the_benchmarks_terms():
    for target in TARGETS:
        for rival in target.rivals:
            text = _sentence(Ratio(target, rival, 1.307, (0.72, 1.79), 1.25, "missed"))
            assert text.startswith("**Goal missed.** ")
            assert " is 1.31 times " in text
            assert not re.search(r"TTFT|ITL|p50|_|\bfloor|\blimit|\bnone|hybrid", text), text


def imported_by(path, seen):
    """Adds the modules that a file imports, also inside functions and through other test files."""
    for node in ast.walk(ast.parse(path.read_text())):
        names = [one.name for one in getattr(node, "names", ()) if isinstance(one, ast.alias)]
        if isinstance(node, ast.ImportFrom):
            names = [node.module, *(f"{node.module}.{name}" for name in names)]
        for name in set(names) - seen:
            seen.add(name)
            for helper in ROOT.glob(f"tests/*/{name}.py"):
                imported_by(helper, seen)
    return seen


def test_no_test_on_an_amd_gpu_imports_nvidias_modules(plan, monkeypatch):
    def nvidias(steps):
        seen = set()
        for step in steps.values():
            for file in step.command if step.kind is Kind.TESTS and not step.left_out else ():
                if file.endswith(".py"):
                    imported_by(ROOT / file, seen)
        return [name for name in seen if re.search("nvidia|nvml|flashinfer|cutlass", name)]

    on_rocm = plan(**MI355X)
    assert left_out(on_rocm) == {}
    of_families = nvidias({"families": on_rocm.pop("families")})
    assert nvidias(on_rocm) == []
    assert {name.partition(".nvidia")[0] for name in of_families} == {"vllm.models.qwen4_exp"}

    monkeypatch.syspath_prepend(ROOT / "tests/gpu")
    monkeypatch.syspath_prepend(ROOT / "tests/e2e")
    from family_engine import prepare_vllm

    monkeypatch.setitem(sys.modules, "vllm.model_executor.models", mock.Mock())  # Slow to import.
    monkeypatch.setitem(sys.modules, "vllm.models.qwen4_exp.nvidia", None)
    monkeypatch.setitem(sys.modules, "cutlass", None)
    monkeypatch.setattr("torch.version.hip", None)
    with pytest.raises(ImportError):
        prepare_vllm({"model_type": "qwen4_exp_text"})
    monkeypatch.setattr("torch.version.hip", "7.2")
    prepare_vllm({"model_type": "qwen4_exp_text"})


@pytest.mark.parametrize(
    ("gpus", "free_gib", "huge_gib", "pool_gib", "is_huge"),
    [
        (8, 2700, 0, 1320, False),
        (8, 6000, 0, 1664, False),
        (8, 1000, 1664, 1664, True),
        (8, 2700, 16, 1320, False),
        (3, 120, 0, 48, False),
        (1, 8, 4, 4, True),
    ],
)
def test_all_amd_gpus_get_a_pool_that_the_host_can_spare(
    plan, gpus, free_gib, huge_gib, pool_gib, is_huge
):
    host = {"gpus": ("MI355X",) * gpus, "host_bytes": free_gib * GIB, "huge_bytes": huge_gib * GIB}
    steps = plan(**MI355X | host)
    assert set(steps) - set(plan(**host)) == {"all-gpus-memory", "all-gpus-shared"}
    for step in (steps["all-gpus-memory"], steps["all-gpus-shared"]):
        pool = json.loads(step.variables["UMBP_TEST_POOL"])
        assert pool == {"total_capacity_bytes": pool_gib * GIB, "use_hugepages": is_huge}
        assert step.is_alone
        assert f" {pool_gib} GiB " in step.what
        assert bool(step.left_out) == (free_gib == 8)  # Its engine needs more.


def test_a_host_without_room_for_a_pool_leaves_out_the_step_for_all_gpus(plan):
    step = plan(**MI355X | {"host_bytes": 40 * GIB})["all-gpus-memory"]
    assert step.left_out == "needs 72 GiB of host memory, and 40 are free"


@pytest.mark.parametrize(
    ("pids", "row"),
    [("4026531836", "| pool | 24000 | the step |"), ("4026532000", "| pool | 90000 | the host |")],
    ids=["host", "container"],
)
def test_the_report_keeps_evicted_ms_of_a_process_that_has_ended(tmp_path, monkeypatch, pids, row):
    monkeypatch.setattr(pauses, "_ROOT", tmp_path)
    driver, folder = tmp_path / "sys/class/kfd/kfd/proc", Folder(tmp_path / "report")
    (driver / "1/stats_7").mkdir(parents=True)
    (driver / "1/stats_7/evicted_ms").write_text("90000\n")
    (tmp_path / "proc/self/ns").mkdir(parents=True)
    (tmp_path / "proc/self/ns/pid").symlink_to(f"pid:[{pids}]")
    script = f"""
        mkdir -p {driver}/$$/stats_7; echo $PAUSE_MS > {driver}/$$/stats_7/evicted_ms
        until grep -q evicted {folder.path}/state.json; do sleep 0.1; done; rm -r {driver}/$$"""
    command, variables = ["sh", "-c", script], {"PAUSE_MS": "24000"}
    step = Step(name="pool", what="", kind=Kind.COMPILE, command=command, variables=variables)
    machine, lock, give_up_s = attrs.evolve(H200, **MI355X), folder.open(), time.monotonic() + 60
    write_page([step], folder, machine)
    assert "The driver has shown no `evicted_ms`" in folder.page.read_text()
    Runner(machine, folder, os.environ, lock, int).run([step], lambda: time.monotonic() > give_up_s)
    os.close(lock)
    later = Folder(folder.path)
    os.close(later.open())
    write_page([step], later, machine)
    assert row in folder.page.read_text()
    write_page([step], later, H200)
    assert "evicted_ms" not in folder.page.read_text()


def test_the_probes_run_alone_after_the_tokens_and_their_figures_reach_the_page(plan, folder):
    steps = plan()
    names = list(steps)
    assert names.index("page-locks") < names.index("probes") < names.index("speed-load")
    assert steps["probes"].is_alone
    assert "-s" in steps["probes"].command
    assert "probes" in left_out(plan(host_bytes=30 * GIB))
    os.close(folder.open())
    folder.log("probes").write_text("test_a \nprobe: It takes 2 MiB.\nPASSED\n")
    write_page([steps["probes"]], folder, H200)
    assert "## Probes\n\n* It takes 2 MiB.\n\n" in folder.page.read_text()


def test_the_benchmark_does_not_load_nvml_on_an_amd_gpu(tmp_path):
    (tmp_path / "pynvml.py").write_text("raise SystemExit('loaded')")
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch/__init__.py").touch()
    ask = "from benchmarks.serve.gpu import ask_gpu; assert ask_gpu('Name') is None"
    command = [sys.executable, "-B", "-c", f"import sys; sys.path.append({str(ROOT)!r}); {ask}"]
    for hip, said in (("'7.0'", b""), ("None", b"loaded\n")):
        (tmp_path / "torch/version.py").write_text(f"hip = {hip}")
        assert (
            subprocess.run(command, cwd=tmp_path, capture_output=True, check=False).stderr == said
        )


def test_the_page_explains_a_count_of_no_codes_only_for_random_weights(folder):
    folder.state["ended"]["check"] = ["passed", ""]
    for model, is_explained in (("a tiny Llama with random weights", True), ("Qwen", False)):
        folder.check.write_text(f"The model is {model}.\nOf 9 codes, the model found 0 after a hit")
        write_page([], folder, H200)
        assert ("0 is the expected count" in folder.page.read_text()) is is_explained


def test_pytorch_says_which_gpus_there_are(tmp_path):
    (tmp_path / "torch.py").write_text(TORCH_ON_ROCM)
    machine = examine({"PYTHONPATH": str(tmp_path), "GPUS": "2"}, on_cpu=False)
    assert machine.hardware().startswith("2 x MI300X (192 GiB, ROCm 7.0); ")
    assert machine.gpu_bytes == 100 * GIB
    with pytest.raises(CannotRun, match=r"no GPU that works: PyTorch 2\.9 sees none"):
        examine({"PYTHONPATH": str(tmp_path), "GPUS": "0"}, on_cpu=False)

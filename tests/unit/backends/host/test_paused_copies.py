# SPDX-License-Identifier: Apache-2.0
"""The figure that AMD's driver keeps of its pauses."""

import pytest

from umbp.machine.gpu_pauses import Evicted, read_evicted

HOST, CONTAINER = "pid:[4026531836]", "pid:[4026532713]"


def make_host(root, figures, namespace=HOST):
    for (pid, gpu), text in figures.items():
        folder = root / f"sys/class/kfd/kfd/proc/{pid}/stats_{gpu}"
        folder.mkdir(parents=True)
        if text is not None:
            (folder / "evicted_ms").write_text(text)
    if namespace:
        (root / "proc/self/ns").mkdir(parents=True)
        (root / "proc/self/ns/pid").symlink_to(namespace)
    return root


FIGURES = {(7, 51): "24000\n", (7, 52): "24100\n", (70, 51): "545000\n"}


@pytest.mark.parametrize("namespace", [HOST, None])
def test_a_pause_of_several_gpus_counts_once(tmp_path, namespace):
    assert read_evicted(7, make_host(tmp_path, FIGURES, namespace)) == Evicted(24100, is_own=True)


@pytest.mark.parametrize("pid", [7, 8])
def test_a_container_does_not_take_the_hosts_process_with_its_id_for_its_own(tmp_path, pid):
    found = read_evicted(pid, make_host(tmp_path, FIGURES, CONTAINER))
    assert str(found) == "evicted_ms is 545000 for the most paused process of this host"


def test_a_process_without_a_gpu_has_no_figure(tmp_path):
    assert read_evicted(7, tmp_path) is None
    assert read_evicted(8, make_host(tmp_path, FIGURES)) is None


def test_missing_and_empty_files_are_left_out(tmp_path):
    root = make_host(tmp_path, {(7, 1): None, (7, 2): "", (7, 3): "0\n"})
    assert read_evicted(7, root) == Evicted(0, is_own=True)

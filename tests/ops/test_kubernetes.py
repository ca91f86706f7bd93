# SPDX-License-Identifier: Apache-2.0
"""Kubernetes' real API server and controllers do with the examples what the manual says."""

import itertools
import os
import re
import shlex
import subprocess
import tempfile
from pathlib import Path

import pytest
import yaml
from control_plane import Kubectl, control_plane, eventually, is_installed
from disk_rig import DiskRig, prompt
from manifests import EXAMPLE, ROOT, with_disk

OLD = Path(__file__).with_name("kubernetes_with_root.yaml").read_text()
POOL = (ROOT / "deploy/kubernetes-standalone.yaml").read_text()
IMAGE = re.search(r"image: (\S+)", EXAMPLE)[1]
UPGRADE = re.search(r"```sh\n(.*?)```", (ROOT / "CHANGELOG.md").read_text(), re.S)[1]
CHOWN, DELETE, _ = (shlex.split(line)[1:] for line in UPGRADE.splitlines())
PODS = [f"qwen3-8b-{number}" for number in range(2)]

pytestmark = [pytest.mark.xslow, pytest.mark.shared]
_numbers = itertools.count()


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    if not is_installed():
        pytest.skip("install etcd, kubernetes-server and kubernetes-client from conda-forge")
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as path:
        yield path


def namespace(config, level):
    name = f"test-{next(_numbers)}"
    kubectl = Kubectl(config, name)
    kubectl.run("create", "namespace", name)
    kubectl.run("label", "namespace", name, f"pod-security.kubernetes.io/enforce={level}")
    eventually(lambda: kubectl.get("serviceaccounts"))
    return kubectl


def twice(manifest):
    return manifest.replace("replicas: 1", "replicas: 2")


def each_pod(kubectl, read):
    return [read(one["spec"]) for one in kubectl.get("pods").values()]


def images(kubectl):
    return each_pod(kubectl, lambda pod: pod["containers"][0]["image"])


def users(kubectl):
    return each_pod(kubectl, lambda pod: pod["securityContext"].get("runAsUser", 0))


def claimed(kubectl):
    return {name: one["metadata"]["uid"] for name, one in kubectl.get("pvc").items()}


def test_a_second_apply_replaces_pods_that_were_never_ready(config):
    kubectl = namespace(config, "restricted")
    kubectl.apply(twice(EXAMPLE).replace(IMAGE, "wrong"))
    eventually(lambda: images(kubectl) == ["wrong", "wrong"])
    kubectl.apply(twice(EXAMPLE))
    eventually(lambda: images(kubectl) == ["wrong", IMAGE])
    kubectl.make_ready(PODS[1])
    eventually(lambda: images(kubectl) == [IMAGE, IMAGE])


def test_a_disk_can_be_added_later(config):
    kubectl = namespace(config, "restricted")
    kubectl.apply(EXAMPLE)
    eventually(lambda: images(kubectl))
    before = claimed(kubectl)
    assert list(before) == ["models-qwen3-8b-0"]
    assert "Forbidden" in kubectl.attempt("apply", "-f", "-", text=with_disk(EXAMPLE)).stderr
    kubectl.run("delete", "statefulset", "qwen3-8b")
    kubectl.apply(with_disk(EXAMPLE))
    eventually(lambda: each_pod(kubectl, lambda pod: "kv-qwen3-8b-0" in str(pod)) == [True])
    assert before.items() < claimed(kubectl).items()


@pytest.mark.parametrize("keeps_disk", [False, True])
def test_the_upgrade_replaces_one_pod_after_the_other_and_keeps_the_volumes(config, keeps_disk):
    kubectl, new = (
        namespace(config, "baseline"),
        twice(with_disk(EXAMPLE) if keeps_disk else EXAMPLE),
    )
    kubectl.apply(twice(OLD))
    for pod in PODS:
        eventually(lambda pod=pod: pod in kubectl.get("pods"))
        kubectl.make_ready(pod)
    before = claimed(kubectl)
    assert "Forbidden" in kubectl.attempt("apply", "-f", "-", text=new).stderr
    kubectl.run(*DELETE)
    assert users(kubectl) == [0, 0]
    kubectl.apply(new)
    eventually(lambda: users(kubectl) == [0, 2000])
    kubectl.make_ready(PODS[1])
    eventually(lambda: users(kubectl) == [2000, 2000])
    assert claimed(kubectl) == before
    assert each_pod(kubectl, lambda pod: "kv-qwen3-8b" in str(pod)) == [keeps_disk] * 2


@pytest.mark.parametrize(("level", "is_admitted"), [("baseline", False), ("privileged", True)])
def test_the_pool_needs_the_level_that_its_comment_names(config, level, is_admitted):
    template = list(yaml.safe_load_all(POOL))[-1]["spec"]["template"]
    del template["spec"]["priorityClassName"]  # The class is the cluster's, and not in question.
    pod = template | {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "pool"}}
    done = namespace(config, level).attempt("apply", "-f", "-", text=yaml.safe_dump(pod))
    assert (done.returncode == 0, "violates PodSecurity" in done.stderr) == (
        is_admitted,
        not is_admitted,
    )
    assert (f"enforce={level}" in POOL) == is_admitted


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change its user")
def test_the_new_user_restores_the_kv_of_root():
    pod = next(yaml.safe_load_all(EXAMPLE))["spec"]["template"]["spec"]["securityContext"]
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        root.chmod(0o755)
        (root / "models").mkdir()
        with DiskRig(root / "kv") as rig:
            rig.write(prompt(0))
            chown = CHOWN[CHOWN.index("--") + 1 :]
            subprocess.run([re.sub("^/", f"{root}/", word) for word in chown], check=True)
            rig.write(prompt(1, 200))  # The old pod serves on, and makes new files.
        # As the kubelet does for fsGroup.
        for path in root.rglob("*"):
            os.chown(path, -1, pod["fsGroup"])
            path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))
        os.seteuid(pod["runAsUser"])
        try:
            with DiskRig(root / "kv") as rig:
                assert [rig.restore(prompt(0)), rig.restore(prompt(1, 200))] == [16, 200]
                rig.write(prompt(2))
        finally:
            os.seteuid(0)

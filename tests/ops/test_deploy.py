# SPDX-License-Identifier: Apache-2.0
"""The files in deploy/ are valid, and fit umbp.

The syntax tests run the usual tool for each kind of file, and are skipped without it.
"""

import json
import re
import shlex
import shutil
import socket
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import Any, Final

import pytest
import yaml
from manifests import changed, with_disk
from prometheus_rig import alert_cases
from typer.main import get_command

import umbp
from umbp.backends.mori.server.address import parse_address
from umbp.backends.sharing.address import parse_address as parse_shared_address
from umbp.cli.main import app
from umbp.connector import vllm_compat
from umbp.connector.start.config import read_options
from umbp.options import parse_size

ROOT: Final = Path(__file__).parents[2]
DEPLOY: Final = ROOT / "deploy"
DOCKERFILE: Final = (DEPLOY / "Dockerfile").read_text()
MANIFESTS: Final = sorted(DEPLOY.glob("kubernetes*.yaml"))
ENGINES: Final = (DEPLOY / "kubernetes.yaml").read_text()
WORKLOAD, *SERVICES = yaml.safe_load_all(ENGINES)
REPLICAS, ITS_SERVICE = yaml.safe_load_all((DEPLOY / "kubernetes-store.yaml").read_text())
SERVICE: Final = (DEPLOY / "umbp-standalone.service").read_text()
ALERT_TESTS: Final = Path(__file__).with_name("alerts_test.yml")

INSTALL: Final = {
    "hadolint": "https://github.com/hadolint/hadolint/releases",
    "kubernetes-validate": "pip install kubernetes-validate",
    "promtool": "Debian's package prometheus",
    "systemd-analyze": "Debian's package systemd",
}

pytestmark = [pytest.mark.slow, pytest.mark.shared]


def run_tool(name: str, *arguments: object) -> str:
    """Runs a checker, which must succeed, and returns its output."""
    program = shutil.which(name)
    if program is None:
        pytest.skip(f"{name} is not installed: {INSTALL[name]}")
    done = subprocess.run(
        [program, *map(str, arguments)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


def pods() -> list[dict[str, Any]]:
    """Returns the specification of every pod in the manifests."""
    objects = [one for path in MANIFESTS for one in yaml.safe_load_all(path.read_text())]
    return [one["spec"]["template"]["spec"] for one in objects if "template" in one.get("spec", {})]


def served_address(command: list[str]) -> Any:
    """Parses `umbp serve ...` as umbp does; a wrong one ends the test."""
    serve, kind, *arguments = command[1:]
    parser: Any = get_command(app)
    options = parser.commands[serve].commands[kind].make_context(kind, arguments).params
    return (parse_shared_address if kind == "shared" else parse_address)(options["address"])


@pytest.mark.xslow
def test_dockerfile_passes_hadolint() -> None:
    run_tool("hadolint", DEPLOY / "Dockerfile")


def test_dockerfile_uses_a_vllm_that_umbp_supports() -> None:
    versions = re.findall(r"vllm/vllm-openai\S*:v([\d.]+)", DOCKERFILE)
    assert len(versions) == 2
    tested = (ROOT / "tools/requirements/vllm-newest.txt").read_text()
    assert all(f"=={version}" in tested for version in versions)
    assert [vllm_compat.why_unsupported(version) for version in versions] == [None, None]


def test_dockerfile_copies_all_that_the_wheel_needs(tmp_path: Path) -> None:
    copied = re.findall(r"^COPY (.+) \S+$", DOCKERFILE, re.M)
    assert copied
    for name in " ".join(copied).split():
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, tmp_path / name)
        else:
            shutil.copy(ROOT / name, tmp_path)
    build = [sys.executable, "-m", "pip", "wheel", "--no-deps", "--no-build-isolation", "."]
    subprocess.run(build, cwd=tmp_path, check=True, capture_output=True)
    names = zipfile.ZipFile(next(tmp_path.glob("umbp-*.whl"))).namelist()
    assert "umbp/connector/connector.py" in names


@pytest.mark.xslow
@pytest.mark.parametrize("path", MANIFESTS, ids=lambda path: path.name)
def test_manifest_fits_the_schema_of_kubernetes(path: Path) -> None:
    run_tool("kubernetes-validate", "--strict", path)


def test_memory_limits_are_the_sum_that_the_comment_explains() -> None:
    comments = re.findall(
        r"# (\d+Gi .*) = (\d+Gi)$", "\n".join(map(Path.read_text, MANIFESTS)), re.M
    )
    explained = {total: re.findall(r"(\d+)Gi (\w+)", parts) for parts, total in comments}
    assert len(comments) == len(pods())
    for pod in pods():
        container = pod["containers"][0]
        resources = container["resources"]
        limit = resources["limits"]["memory"]
        assert resources["requests"]["memory"] == limit
        parts = {name: int(size) for size, name in explained[limit]}
        assert f"{sum(parts.values())}Gi" == limit
        pool = re.search(r"capacity[_-]bytes\W+(\w+)", " ".join(container["args"]))
        assert pool is not None
        assert parts["pool"] << 30 == parse_size(pool[1])
        shm = [one["emptyDir"]["sizeLimit"] for one in pod["volumes"] if one["name"] == "shm"]
        assert shm == [f"{size}Gi" for name, size in parts.items() if name == "shm"]


def test_umbp_takes_the_options_of_every_container() -> None:
    for pod in pods():
        container = pod["containers"][0]
        if container["command"][0] == "umbp":
            served_address([*container["command"], *container["args"]])
            continue
        arguments = container["args"]
        config = json.loads(arguments[arguments.index("--kv-transfer-config") + 1])
        read_options(config["kv_connector_extra_config"])


def test_only_the_manual_adds_a_disk_and_it_fits_its_volume():
    def options(workload):
        (container,) = workload["spec"]["template"]["spec"]["containers"]
        return read_options(json.loads(container["args"][-1])["kv_connector_extra_config"])[2]

    assert not options(WORKLOAD).disk_path
    workload = next(yaml.safe_load_all(with_disk(ENGINES)))
    (container,) = workload["spec"]["template"]["spec"]["containers"]
    mounts = {one["mountPath"]: one["name"] for one in container["volumeMounts"]}
    claims = {one["metadata"]["name"]: one for one in workload["spec"]["volumeClaimTemplates"]}
    claim = claims[mounts[options(workload).disk_path]]["spec"]
    assert claim["storageClassName"]
    size = parse_size(claim["resources"]["requests"]["storage"] + "B")
    assert options(workload).disk_capacity_bytes < size * 0.95


def test_the_example_keeps_what_a_real_api_server_has_needed():
    """test_kubernetes.py shows the effects, on a machine that has Kubernetes."""
    assert WORKLOAD["spec"]["podManagementPolicy"] == "Parallel"
    pod = WORKLOAD["spec"]["template"]["spec"]
    context = pod["securityContext"] | pod["containers"][0]["securityContext"]
    assert (context["runAsNonRoot"], context["allowPrivilegeEscalation"]) == (True, False)
    assert context["runAsUser"] != 0
    assert context["capabilities"] == {"drop": ["ALL"]}
    assert context["seccompProfile"] == {"type": "RuntimeDefault"}


def test_a_step_builds_every_image():
    for text in (DOCKERFILE, "".join(page.read_text() for page in ROOT.glob("docs/*.md"))):
        built = set(re.findall(r"docker build .*-t (\S+)", text))
        assert {one["image"] for pod in pods() for one in pod["containers"]} == built


def test_each_tag_has_umbp_s_version_so_that_an_upgrade_replaces_the_pods():
    tags = {one["image"].partition(":")[2] for pod in pods() for one in pod["containers"]}
    assert {tag.partition("-")[0] for tag in tags} == {umbp.__version__}


def test_each_service_reaches_its_own_engines_and_not_those_of_a_copy():
    def selecting(text):
        pod = next(yaml.safe_load_all(text))["spec"]["template"]["metadata"]["labels"]
        selectors = [one["spec"]["selector"] for one in SERVICES]
        selectors.append(WORKLOAD["spec"]["selector"]["matchLabels"])
        return {one.items() <= pod.items() for one in selectors}

    assert selecting(ENGINES) == {True}
    assert selecting(ENGINES.replace("qwen3-8b", "llama-8b")) == {False}


def test_a_client_can_return_to_its_engine():
    by_name = {one["metadata"]["name"]: one["spec"] for one in SERVICES}
    assert by_name.pop(WORKLOAD["spec"]["serviceName"])["clusterIP"] == "None"
    assert [one["sessionAffinity"] for one in by_name.values()] == ["ClientIP"]


def test_prometheus_scrapes_the_port_of_the_engine():
    pod = WORKLOAD["spec"]["template"]
    annotations, (container,) = pod["metadata"]["annotations"], pod["spec"]["containers"]
    assert annotations["prometheus.io/scrape"] == "true"
    assert f"--port={annotations['prometheus.io/port']}" in container["args"]


@pytest.mark.parametrize("workload", [WORKLOAD, REPLICAS], ids=["pool", "store"])
def test_engine_has_time_to_stop(workload) -> None:
    pod = workload["spec"]["template"]["spec"]
    container = pod["containers"][0]
    leave_s = container["lifecycle"]["preStop"]["sleep"]["seconds"]
    (finish,) = (one for one in container["args"] if one.startswith("--shutdown-timeout="))
    assert leave_s + int(finish.partition("=")[2]) + 5 < pod["terminationGracePeriodSeconds"]


def test_the_replicas_of_a_store_get_its_credentials_and_its_library():
    template = REPLICAS["spec"]["template"]
    (container,) = template["spec"]["containers"]
    options = read_options(json.loads(container["args"][-1])["kv_connector_extra_config"])[2]
    assert options.store_url.startswith("s3://")
    (source,) = container["envFrom"]
    steps = (DEPLOY / "kubernetes-store.yaml").read_text()
    assert f"kubectl create secret generic {source['secretRef']['name']} " in steps
    assert re.search(r"uv pip install .*\[s3\]", DOCKERFILE)
    assert ITS_SERVICE["spec"]["selector"].items() <= template["metadata"]["labels"].items()
    assert ITS_SERVICE["spec"]["sessionAffinity"] == "ClientIP"


def server_pod(kind):
    (pod,) = (one for one in pods() if one["containers"][0]["command"] == ["umbp", "serve", kind])
    return pod


def test_the_engines_of_the_manual_reach_the_shared_pool():
    server = server_pod("shared")
    (container,), (first,) = server["containers"], server["initContainers"]
    address = served_address([*container["command"], *container["args"]])
    pod = next(yaml.safe_load_all(changed(ENGINES, "deploy.md")))["spec"]["template"]["spec"]
    (engine,) = pod["containers"]
    options = read_options(json.loads(engine["args"][-1])["kv_connector_extra_config"])[2]
    assert (options.address, options.starts_server) == (str(address), False)
    user = pod["securityContext"]["runAsUser"]
    assert server["securityContext"]["runAsUser"] == user
    assert first["command"][-3:] == [f"--owner={user}", "--mode=0700", str(address.path.parent)]
    assert server["volumes"][0] in pod["volumes"]
    assert container["volumeMounts"][0] in engine["volumeMounts"]


@pytest.mark.parametrize("kind", ["shared", "standalone"])
def test_the_pool_is_ready_only_while_its_server_listens(tmp_path_factory, kind):
    pod = server_pod(kind)
    container = pod["containers"][0]
    *probe, probed = container["readinessProbe"]["exec"]["command"]
    assert Path(probed) == served_address([*container["command"], *container["args"]]).path
    path = tmp_path_factory.mktemp("probe") / "socket"
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path))
        server.listen()
        assert subprocess.call([*probe, path]) == 0
    assert path.is_socket()
    assert subprocess.call([*probe, path]) != 0


@pytest.mark.parametrize("kind", ["shared", "standalone"])
def test_a_pool_has_a_higher_priority_than_its_engines(kind):
    priority, _ = yaml.safe_load_all((DEPLOY / f"kubernetes-{kind}.yaml").read_text())
    assert server_pod(kind)["priorityClassName"] == priority["metadata"]["name"]
    assert priority["value"] > 0
    assert "priorityClassName" not in WORKLOAD["spec"]["template"]["spec"]


def test_every_pod_may_run_on_a_tainted_gpu_node():
    for pod in pods():
        tolerated = [one["key"] for one in pod.get("tolerations", ())]
        requested = pod["containers"][0]["resources"]["requests"]
        assert any(name.endswith("/gpu") for name in (*tolerated, *requested))


def test_service_has_no_setting_that_hides_the_gpus():
    assert not re.findall(r"^(PrivateDevices|ProtectClock|Device\w+)=", SERVICE, re.M)


@pytest.mark.parametrize("kind", ["shared", "standalone"])
def test_service_passes_systemd_analyze(tmp_path: Path, kind) -> None:
    # The program in ExecStart must exist.
    path = tmp_path / f"umbp-{kind}.service"
    path.write_text((DEPLOY / path.name).read_text().replace("/opt/vllm/bin/umbp", sys.executable))
    # A misspelt setting is only a warning.
    assert path.name not in run_tool("systemd-analyze", "verify", path)


@pytest.mark.parametrize("kind", ["shared", "standalone"])
def test_umbp_takes_the_options_of_the_service_whose_folder_outlasts_a_stop(kind) -> None:
    unit = (DEPLOY / f"umbp-{kind}.service").read_text()
    command = re.search(r"^ExecStart=((?:.*\\\n)*.*)$", unit, re.M)
    assert command is not None
    assert f" serve {kind} " in command[1]
    assert "RuntimeDirectoryPreserve=yes" in unit.splitlines()
    address = served_address(shlex.split(command[1].replace("\\\n", "")))
    folder = re.search(r"^RuntimeDirectory=(.+)$", unit, re.M)
    assert folder is not None
    assert address.path.parent == Path("/run", folder[1])


def test_alerts_are_valid() -> None:
    run_tool("promtool", "check", "rules", DEPLOY / "alerts.yml")


def test_alerts_fire_when_they_should(tmp_path: Path) -> None:
    (tmp_path / "cases.yml").write_text(alert_cases())
    run_tool("promtool", "test", "rules", tmp_path / "cases.yml")


def test_every_alert_is_tested_and_explained() -> None:
    (group,) = yaml.safe_load((DEPLOY / "alerts.yml").read_text())["groups"]
    alerts = [rule["alert"] for rule in group["rules"]]
    cases = [
        case
        for test in yaml.safe_load(ALERT_TESTS.read_text())["tests"]
        for case in test["alert_rule_test"]
    ]
    assert {case["alertname"] for case in cases if case["exp_alerts"]} == set(alerts)
    assert {case["alertname"] for case in cases if not case["exp_alerts"]} == set(alerts)
    assert all(rule["annotations"]["description"] for rule in group["rules"])

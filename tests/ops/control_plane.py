# SPDX-License-Identifier: Apache-2.0
"""Runs Kubernetes' API server and controllers on loopback. No kubelet runs, so no pod does."""

import contextlib
import json
import secrets
import shutil
import subprocess
import time

from ports import free_port

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
_CONTROLLERS = "statefulset,daemonset,garbagecollector,serviceaccount"
_PATIENCE_S = 180


def is_installed():
    return all(map(shutil.which, PROGRAMS))


def eventually(condition):
    """Like ``waiting.until``, for conditions that start a program."""
    give_up_s = time.monotonic() + _PATIENCE_S
    while not condition():
        assert time.monotonic() < give_up_s
        time.sleep(0.2)


class Kubectl:
    """Runs kubectl in one namespace of the test's own server."""

    def __init__(self, config, namespace="default"):
        self.config = config
        self._command = ["kubectl", f"--kubeconfig={config}", f"--namespace={namespace}"]
        self._command.append(f"--cache-dir={config.parent / 'cache'}")

    def attempt(self, *arguments, text=None):
        command = [*self._command, *arguments]
        return subprocess.run(command, input=text, capture_output=True, text=True, check=False)

    def run(self, *arguments, text=None):
        done = self.attempt(*arguments, text=text)
        assert done.returncode == 0, done.stderr
        return done

    def apply(self, manifest):
        return self.run("apply", "-f", "-", text=manifest)

    def get(self, kind):
        items = json.loads(self.run("get", kind, "-o", "json").stdout)["items"]
        return {one["metadata"]["name"]: one for one in items}

    def make_ready(self, pod):
        """Reports what a kubelet would, for a pod that has long been ready."""
        ready = {"type": "Ready", "status": "True", "lastTransitionTime": "2020-01-01T00:00:00Z"}
        patch = json.dumps({"status": {"phase": "Running", "conditions": [ready]}})
        self.run("patch", "pod", pod, "--subresource=status", "--type=merge", "-p", patch)


@contextlib.contextmanager
def control_plane(folder):
    """Yields the path of a kubeconfig. The programs' logs are in the folder."""
    store, peers, port = (free_port() for _ in range(3))
    key, tokens, config = folder / "key", folder / "tokens", folder / "config"
    token = secrets.token_hex(16)
    subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
    tokens.write_text(f"{token},admin,admin,system:masters\n")
    server = {"server": f"https://127.0.0.1:{port}"}
    server["certificate-authority"] = str(folder / "apiserver.crt")
    settings = {
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
    }
    config.write_text(json.dumps(settings | {"current-context": "test"}))
    with contextlib.ExitStack() as stack:

        def start(program, **flags):
            words = [f"--{name.replace('_', '-')}={value}" for name, value in flags.items()]
            log = stack.enter_context((folder / f"{program}.log").open("w"))
            process = subprocess.Popen([program, *words], stdout=log, stderr=log)
            stack.enter_context(process)
            stack.callback(process.kill)

        start(
            "etcd",
            data_dir=folder / "etcd",
            listen_client_urls=f"http://127.0.0.1:{store}",
            advertise_client_urls=f"http://127.0.0.1:{store}",
            listen_peer_urls=f"http://127.0.0.1:{peers}",
        )
        start(
            "kube-apiserver",
            etcd_servers=f"http://127.0.0.1:{store}",
            bind_address="127.0.0.1",
            advertise_address="127.0.0.1",
            endpoint_reconciler_type="none",
            secure_port=port,
            cert_dir=folder,
            token_auth_file=tokens,
            anonymous_auth="false",
            allow_privileged="true",
            service_cluster_ip_range="10.96.0.0/24",
            service_account_issuer=server["server"],
            service_account_key_file=key,
            service_account_signing_key_file=key,
        )
        eventually(lambda: not Kubectl(config).attempt("get", "--raw=/readyz").returncode)
        start(
            "kube-controller-manager",
            kubeconfig=config,
            secure_port=0,
            leader_elect="false",
            controllers=_CONTROLLERS,
            flex_volume_plugin_dir=folder,
        )
        yield config

# SPDX-License-Identifier: Apache-2.0
"""A real systemd as the first process of its own namespaces, with one unit from deploy/."""

import contextlib
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from selection import require_marker
from waiting import until

from umbp.backends.lookup.sockets import listener

ROOT = Path(__file__).resolve().parents[2]
USER_ID = 2000
SOCKETS = {"shared": "run/umbp/pool.sock", "standalone": "run/umbp/server.grpc.sock"}
_PASSED_ON = ("LD_LIBRARY_PATH", "PYTHONPYCACHEPREFIX", "UMBP_DRAM_GATHER_KERNEL")
_START_S = 120


def own_cgroup():
    """Returns this process's folder in the unified hierarchy. Skips the test if it is unusable."""
    require_marker("privileged")
    if os.geteuid() != 0:
        pytest.skip("only root may start systemd")
    if not Path("/lib/systemd/systemd").exists():
        pytest.skip("systemd is not installed: Debian's package systemd")
    own = Path("/proc/self/cgroup").read_text().rpartition("0::")[2].strip()
    for mount in psutil.disk_partitions(all=True):
        if mount.fstype == "cgroup2" and os.access(mount.mountpoint + own, os.W_OK):
            return Path(mount.mountpoint + own)
    return pytest.skip("systemd needs a cgroup of version 2 that it may change")


def shipped_unit(kind):
    return re.sub(r"\d+GiB", "64MiB", (ROOT / f"deploy/umbp-{kind}.service").read_text())


def with_disk(unit):
    """Does what the unit's comments say for a disk. Only a bucket needs the file of variables."""
    flags = "--disk-path /nvme/umbp --disk-capacity-bytes 64MiB"
    unit = unit.replace("--capacity-bytes 64MiB", f"--capacity-bytes 64MiB {flags}")
    return re.sub(r"^#(?!EnvironmentFile)(?=\w+=)", "", unit, flags=re.M)


class Host:
    """One machine. ``disk`` is its folder ``/host``, which the test can change."""

    def __init__(self, folder, kind):
        self._cgroup = own_cgroup() / f"umbp-test-{os.getpid()}"
        self._folder, self._kind, self._init = folder, kind, None
        self.name, self.disk = f"umbp-{kind}.service", folder / "host"
        folders = (Path(sys.base_prefix), Path(sys.prefix), ROOT, ROOT / ".envs")
        shown = {str(one.resolve()) for one in folders if one.exists()}
        shown.add(sys.base_prefix)  # The environment names it so, also if it is a link.
        self._shown = sorted(one for one in shown if not Path(one).is_relative_to("/usr"))
        for name in ("root", "host/units", "files/etc", "files/opt/vllm/bin"):
            (folder / name).mkdir(parents=True)
        self._write_files(folder / "files")
        for target in ("basic", "sysinit"):
            self.add_unit(f"{target}.target", "[Unit]\nDefaultDependencies=no\n")
        self.add_unit(self.name, shipped_unit(kind))
        # There is no journal, and PrivateTmp would hide a clone or a Python in /tmp.
        self.add_settings(
            "test",
            "StandardOutput=append:/host/server.log",
            f"BindReadOnlyPaths={' '.join(self._shown)}",
        )

    def _write_files(self, root):
        variables = {name: os.environ[name] for name in _PASSED_ON if name in os.environ}
        variables["PYTHONPATH"] = f"{ROOT}:{ROOT}/tests/support"
        words = ["env", *(f"{name}={value}" for name, value in variables.items())]
        python = shlex.join([*words, f"{Path(sys.prefix).resolve()}/bin/python"])
        groups = ("vllm", "render", "video")
        for name, text in {
            "etc/passwd": f"root:x:0:0::/:/bin/sh\nvllm:x:{USER_ID}:{USER_ID}::/tmp:/bin/sh\n",
            "etc/group": "".join(f"{one}:x:{id_}:\n" for id_, one in enumerate(groups, USER_ID)),
            "etc/machine-id": f"{'1' * 32}\n",
            "etc/hosts": f"127.0.0.1 localhost {os.uname().nodename}\n",
            "opt/vllm/bin/python": f'#!/bin/sh\nexec {python} "$@"\n',
            "opt/vllm/bin/umbp": '#!/bin/sh\nexec /opt/vllm/bin/python -m umbp "$@"\n',
        }.items():
            (root / name).write_text(text)
            (root / name).chmod(0o755)
        shutil.copy("/etc/ld.so.cache", root / "etc")

    def add_unit(self, name, text):
        (self.disk / "units" / name).write_text(text)

    def add_settings(self, name, *lines):
        (self.disk / f"units/{self.name}.d").mkdir(exist_ok=True)
        self.add_unit(f"{self.name}.d/{name}.conf", "\n".join(("[Service]", *lines, "")))

    def boot(self):
        """Starts systemd and the unit."""
        self._cgroup.mkdir()
        command = ["sh", "-c", 'echo $$ > "$0"; exec "$@"', self._cgroup / "cgroup.procs"]
        command += ["unshare", "--mount", "--pid", "--net", "--uts", "--ipc", "--cgroup"]
        command += ["--kill-child", Path(__file__).with_name("systemd_boot.sh"), self._folder]
        self._init = psutil.Popen([*command, *self._shown], stdin=subprocess.DEVNULL)
        until(lambda: self._init.children() and self.path("run/systemd/private").exists())
        self.run("systemctl", "start", self.name)

    def power_off(self):
        if self._init is None:
            return
        for first in self._init.children():
            first.kill()
        self._init.wait()
        self._init = None
        until(lambda: "populated 0" in (self._cgroup / "cgroup.events").read_text())
        for folder, _, _ in os.walk(self._cgroup, topdown=False):
            os.rmdir(folder)

    def path(self, name):
        """Returns where this process finds a file of the machine."""
        return Path(f"/proc/{self._init.children()[0].pid}/root", name)

    def run(self, *command, user_id=0):
        enter = ["nsenter", f"--target={self._init.children()[0].pid}", "-m", "-p", "-n", "-u"]
        enter += [f"--setuid={user_id}", f"--setgid={user_id}"]
        done = subprocess.run(
            [*enter, *command],
            env={"PATH": "/usr/bin:/usr/sbin", "HOME": "/tmp"},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, f"{done.stderr}\n{self.log}"
        return done.stdout.strip()

    def show(self, name):
        return self.run("systemctl", "show", "--value", f"--property={name}", self.name)

    @property
    def log(self):
        with contextlib.suppress(FileNotFoundError):
            return (self.disk / "server.log").read_text()
        return ""

    @property
    def starts(self):
        """The start lines of all servers so far."""
        return [line for line in self.log.splitlines() if line.endswith("Ctrl-C ends it")]

    def wait(self, condition, timeout_s=_START_S):
        give_up_s = time.monotonic() + timeout_s
        while not condition():
            assert time.monotonic() < give_up_s, f"the unit is {self.show('SubState')}\n{self.log}"
            time.sleep(0.1)

    def wait_for_start(self, number, timeout_s=_START_S):
        """Waits until the server with this number listens, and returns its start line."""
        self.wait(lambda: len(self.starts) >= number, timeout_s)
        assert listener(self.path(SOCKETS[self._kind])) is not None
        return self.starts[number - 1]

    @property
    def server(self):
        """The unit's main process."""
        (found,) = (one for one in self._init.children()[0].children() if "serve" in one.cmdline())
        return found

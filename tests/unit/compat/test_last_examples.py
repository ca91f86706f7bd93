# SPDX-License-Identifier: Apache-2.0
"""The example backends of the last release pass today's conformance kit, unchanged."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from old_releases import checkout, since

import umbp

pytestmark = pytest.mark.slow

SERVER_EXAMPLE = """
import pathlib, shared_dict
from umbp.testing.conformance import check_backend

folder = pathlib.Path.cwd()
assert pathlib.Path(shared_dict.__file__).is_relative_to(folder)
server = shared_dict.Server(folder)
try:
    check_backend(server.harness())
finally:
    server.kill()
"""


@pytest.mark.parametrize(
    ("example", "arguments"),
    [
        ("tests/third_party/umbp_example_backend", ["-m", "pytest", "--noconftest", "-W", "error"]),
        ("tests/support", ["-c", SERVER_EXAMPLE]),
    ],
    ids=["files", "server"],
)
def test_an_example_passes_the_kit(example, arguments, tmp_path_factory):
    folder = checkout(since("0.14.0")[-1], tmp_path_factory.mktemp("old"), example)
    paths = (folder / example, Path(umbp.__file__).parents[1])
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, paths))},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr

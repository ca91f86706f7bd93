# SPDX-License-Identifier: Apache-2.0
"""``umbp doctor --gpu`` finds nothing wrong with any copy path."""

import pytest
import torch

from umbp.doctor.copy_paths import examine
from umbp.machine.finding import Level

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU"),
]


@pytest.mark.parametrize("backend", ["memory", "embedded"])
def test_every_path_gives_the_right_bytes(backend, request):
    if backend != "memory":
        request.getfixturevalue("mori")
    findings = list(examine({"backend": backend}, torch.device("cuda:0")))
    assert {finding.level for finding in findings} == {Level.OK}, findings
    assert ("overlapped load" if backend == "memory" else "device_staging") in findings[-1].what

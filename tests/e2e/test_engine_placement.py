# SPDX-License-Identifier: Apache-2.0
"""An engine is refused if its processes turn out to be on several hosts, as they may with Ray."""

import pytest
from engine import EngineSettings
from engine_process import EngineError


@pytest.mark.parametrize("ranks", [1, 2], ids=["scheduler and worker", "two workers"])
def test_an_engine_on_two_hosts_is_told_to_use_distributed(engines, ranks):
    arguments = {"worker_extension_cls": "separate_hosts.Extension"}
    if ranks == 2:
        arguments |= {"tensor_parallel_size": 2, "distributed_executor_backend": "mp"}
    settings = EngineSettings(
        arguments=arguments, environment={"VLLM_CPU_OMP_THREADS_BIND": "nobind"}
    )
    with pytest.raises(EngineError, match=r'runs on \S+ and \S+; .* backend to "distributed"'):
        engines.start(settings)

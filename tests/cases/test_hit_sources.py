# SPDX-License-Identifier: Apache-2.0
"""vLLM counts restored tokens under the source that the backend names."""

import pytest
from scheduler_rig import MakeRig

from lab.releases import vllm_is_before
from umbp.backends.memory import MemoryBackend

pytestmark = pytest.mark.skipif(
    vllm_is_before(0, 32), reason="vLLM 0.31 does not tell sources of hits apart"
)

PROMPT = range(100, 150)
RESTORED = 48  # Tokens of whole blocks.


@pytest.mark.parametrize("source", ["host", "p2p"])
def test_hits_are_counted_by_their_source(
    make_rig: MakeRig, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    from vllm.v1.metrics.cache_hit_source import CacheHitSource

    monkeypatch.setattr(MemoryBackend, "hit_source", source, raising=False)
    rig = make_rig(counts=True)
    rig.serve("a", PROMPT)
    rig.forget_local()
    rig.add("b", PROMPT)
    rig.schedule()
    # Taken before the step ends, when vLLM hands them over.
    counted = rig.scheduler.connector_prefix_cache_stats.hits_by_source
    assert counted == {CacheHitSource(source): RESTORED}
    rig.execute()
    rig.run()
    rig.check_at_rest()

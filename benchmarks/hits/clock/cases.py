# SPDX-License-Identifier: Apache-2.0
"""What a run is: its load, and its contender."""

from typing import Final

import attrs

from benchmarks.hits.balancers import BLIND, STICKY
from umbp.errors import ConfigError

OURS: Final = ("umbp", "umbp-shared", "umbp-plain", "umbp-embedded", "umbp-lru", "umbp-lazy")
PEERS: Final = ("simple", "offloading")
"""vLLM's connectors with their defaults."""
_TUNED: Final = ("simple-lazy", "offloading-answers", "offloading-arc")
ALONE: Final = "none"

STEP_TOKENS: Final = 8192
SEQS: Final = 1024
"""These two are the defaults of ``vllm serve`` on an H200."""
_WINDOW: Final = (("cache_aware_admission_window", 256), ("cache_aware_admission_threshold", 0.0))


@attrs.frozen(order=True)
class Load:
    """All that contenders have in common. ``agents`` and ``gpu_tokens`` count for each engine."""

    trace: str
    family: str
    engines: int
    gpu_tokens: int
    block_tokens: int
    warm_up_s: int
    seconds: int
    pool: float
    agents: int


@attrs.frozen
class Contender:
    """A connector, with vLLM's flags and a balancer. Its text is like ``simple+window+seqs=4``."""

    connector: str
    window: bool = False
    seqs: int = SEQS
    step: int = STEP_TOKENS
    sticky: bool = False

    @classmethod
    def parse(cls, text: str) -> "Contender":
        """Raises ``ConfigError`` if the text has an unknown part."""
        name, *flags = text.split("+")
        if name not in (names := (*OURS, *PEERS, *_TUNED, ALONE)):
            raise ConfigError(f"--connectors has {name!r}; give one of {', '.join(names)}")
        switches, numbers = {}, {}
        for flag in flags:
            key, _, value = flag.partition("=")
            if flag in ("window", STICKY):
                switches[flag] = True
            elif key in ("seqs", "step") and value.isdecimal() and int(value) > 0:
                numbers[key] = int(value)
            else:
                raise ConfigError(
                    f"--connectors has +{flag} in {text}; give +window, +seqs=N, +step=N or +sticky"
                )
        return cls(name, **switches, **numbers)  # type: ignore[arg-type]

    def __str__(self) -> str:
        parts = {
            "window": self.window,
            f"seqs={self.seqs}": self.seqs != SEQS,
            f"step={self.step}": self.step != STEP_TOKENS,
            STICKY: self.sticky,
        }
        return "+".join([self.connector, *filter(parts.get, parts)])

    @property
    def balancer(self) -> str:
        """The name of its balancer."""
        return STICKY if self.sticky else BLIND

    @property
    def has_default_flags(self) -> bool:
        """Whether vLLM runs with its own defaults."""
        return self == Contender(self.connector, sticky=self.sticky)

    @property
    def scheduling(self) -> tuple[tuple[str, float], ...]:
        """The fields of vLLM's ``SchedulerConfig`` for its admission window."""
        return _WINDOW if self.window else ()

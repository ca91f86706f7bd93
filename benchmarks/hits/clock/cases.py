# SPDX-License-Identifier: Apache-2.0
"""What a run is: its load, and its contender."""

import math
from typing import Final

import attrs
import numpy as np

from benchmarks.hits.balancers import BLIND, STICKY
from umbp.errors import ConfigError

EMBEDDED: Final = "umbp-embedded"
OURS: Final = ("umbp", "umbp-shared", "umbp-plain", EMBEDDED, "umbp-lru", "umbp-lazy", "umbp-batch")
PEERS: Final = ("simple", "offloading")
"""vLLM's connectors that need no other package, with their defaults."""
WITH_DEFAULTS: Final = (*PEERS, "lmcache", "store")
"""All peers with their defaults. ``store`` is vLLM's ``UMBPStoreConnector``."""
LMCACHE_TUNED: Final = "lmcache-tuned"
LMCACHE: Final = ("lmcache", LMCACHE_TUNED)
STORE_LAZY: Final = "store-lazy"
STORE: Final = ("store", STORE_LAZY)
ON_MORI: Final = (EMBEDDED, *STORE)
_TUNED: Final = ("simple-lazy", "offloading-answers", "offloading-arc")
ALONE: Final = "none"
WITH_DISK: Final = "umbp"
"""The connector that can have a disk. The server of ``shared`` does not follow the clock."""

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
class Disk:
    """A disk behind each engine's pool. Its text is like ``disk=8:0.5:5``.

    Attributes:
        size: In times the GPU's KV cache.
        write_gb_per_s: umbp's limit on writes, which the disk can sustain.
        read_gb_per_s: The disk's rate.
        budget: The share of a day's write budget that is left at the start, on a volume of the
            disk's size. None: the limit on writes lifts the budget.
    """

    size: float
    write_gb_per_s: float
    read_gb_per_s: float
    budget: float | None = None

    @classmethod
    def parse(cls, text: str) -> "Disk":
        """Reads what follows ``disk=``: three or four numbers. Raises ``ConfigError``."""
        try:
            numbers = [float(one) for one in text.split(":")]
        except ValueError:
            numbers = []
        are_positive = all(0 < one < math.inf for one in numbers[:3])
        if len(numbers) not in (3, 4) or not (are_positive and 0 <= sum(numbers[3:]) <= 1):
            raise ConfigError(
                f"--connectors has +disk={text}; give its size in times the GPU's KV cache, and "
                "its GB/s of writes and of reads, such as +disk=8:1:5, and perhaps the share of "
                "the write budget that is left"
            )
        return cls(*numbers)

    def __str__(self) -> str:
        given = (one for one in attrs.astuple(self) if one is not None)
        numbers = (np.format_float_positional(one, trim="-") for one in given)
        return "disk=" + ":".join(numbers)


@attrs.frozen
class Contender:
    """A connector, with vLLM's flags and a balancer. Its text is like ``simple+window+seqs=4``."""

    connector: str
    window: bool = False
    seqs: int = SEQS
    step: int = STEP_TOKENS
    sticky: bool = False
    disk: Disk | None = None

    @classmethod
    def parse(cls, text: str) -> "Contender":
        """Raises ``ConfigError`` if the text has an unknown part."""
        name, *flags = text.split("+")
        if name not in (names := (*OURS, *PEERS, *_TUNED, *LMCACHE, *STORE, ALONE)):
            raise ConfigError(f"--connectors has {name!r}; give one of {', '.join(names)}")
        switches, numbers, disk = {}, {}, None
        for flag in flags:
            key, _, value = flag.partition("=")
            if flag in ("window", STICKY):
                switches[flag] = True
            elif key in ("seqs", "step") and value.isdecimal() and int(value) > 0:
                numbers[key] = int(value)
            elif key == "disk" and name == WITH_DISK:
                disk = Disk.parse(value)
            else:
                raise ConfigError(
                    f"--connectors has +{flag} in {text}; give +window, +seqs=N, +step=N or "
                    f"+sticky, or +disk=SIZE:WRITE:READ with {WITH_DISK}"
                )
        return cls(name, **switches, **numbers, disk=disk)  # type: ignore[arg-type]

    def __str__(self) -> str:
        parts = {
            "window": self.window,
            f"seqs={self.seqs}": self.seqs != SEQS,
            f"step={self.step}": self.step != STEP_TOKENS,
            STICKY: self.sticky,
            str(self.disk): self.disk is not None,
        }
        return "+".join([self.connector, *filter(parts.get, parts)])

    @property
    def balancer(self) -> str:
        """The name of its balancer."""
        return STICKY if self.sticky else BLIND

    @property
    def has_default_flags(self) -> bool:
        """Whether vLLM runs with its own defaults."""
        return self == Contender(self.connector, sticky=self.sticky, disk=self.disk)

    @property
    def scheduling(self) -> tuple[tuple[str, float], ...]:
        """The fields of vLLM's ``SchedulerConfig`` for its admission window."""
        return _WINDOW if self.window else ()

# SPDX-License-Identifier: Apache-2.0
"""Takes snapshots of a worker's models, and compares them.

A forward pass writes many attributes and some buffers. So two snapshots with steps between them
are compared only in what passes leave alone: parameters, layers and hooks, constant buffers, and
attributes that hold a float, such as a scale. Around a program's call, all attributes count.
"""

import logging
from collections.abc import Callable, Mapping, Sequence, Set
from typing import Any

import attrs
import torch

from umbp.connector.identity.attributes import Attributes, attributes_in, read_attributes
from umbp.connector.identity.engine import moves_weights, shares_experts
from umbp.connector.identity.weights import buffers_now, parameters_now
from umbp.connector.vllm_compat import running

logger = logging.getLogger(__name__)


@attrs.frozen
class Snapshot:
    """``constants`` has buffers and floats. ``caveat`` says why a change may not show."""

    parameters: dict[str, object]
    constants: dict[str, object]
    attributes: Attributes
    caveat: str | None


class Snapshots:
    """Reads the models of one of vLLM's workers."""

    def __init__(self, worker: Any) -> None:
        self._worker = worker
        self._patches: frozenset[int] = frozenset()
        self._scratch: set[str] | None = None
        self._before_pass: dict[str, object] | None = None

    @property
    def sees_all_weights(self) -> bool:
        """Whether the engine's parameters hold all its weights, each in a place that lasts."""
        config = self._worker.vllm_config
        return not (moves_weights(config) or shares_experts(config))

    def end_start(self) -> None:
        """Notes the classes that the engine has started with. A plugin may have patched them."""
        self._patches = self.attributes().patches

    def attributes(self) -> Attributes:
        return read_attributes(self._models())

    def foreign_code(self, attributes: Attributes) -> str | None:
        """Names a program's own code in the model. It may compute with values from anywhere."""
        if attributes.hooked is not None:
            return f"umbp cannot compare the hook or replaced method of {attributes.hooked}"
        if attributes.patches - self._patches:
            return "umbp cannot compare the code that the model has got after its start"
        return None

    def take(self, *, with_tensors: bool = True) -> Snapshot:
        attributes, config = self.attributes(), self._worker.vllm_config
        caveat = self.foreign_code(attributes)
        parameters: dict[str, object] | None = None
        constants: dict[str, object] | None = None
        if with_tensors:
            parameters = self._read(
                lambda model: parameters_now(model, some_move=moves_weights(config))
            )
            # An idle rank runs passes for its experts, before umbp has seen what passes write.
            constants = {} if shares_experts(config) else self._constants(attributes)
        if parameters is None or constants is None or not self.sees_all_weights:
            caveat = "umbp cannot compare all weights"
        return Snapshot(parameters or {}, constants or {}, attributes, caveat)

    def change(self, before: Snapshot, now: Snapshot) -> str | None:
        """Names a change that no forward pass has made."""
        # A pass may empty a cache, and fill it at its next use.
        later, scratch = now.attributes.values | now.constants, self._scratch or set()
        constants = [
            name
            for name, value in before.constants.items()
            if later.get(name) not in (value, None) and name not in scratch
        ]
        are_known = before.parameters and now.parameters
        parameters = _differing(before.parameters, now.parameters) if are_known else []
        code = _differing(before.attributes.code, now.attributes.code)
        return _as_reason([*parameters, *constants, *code])

    def edit(self, before: Attributes, now: Attributes, written: Set[int]) -> str | None:
        """Names an attribute that a call has changed. ``written`` is from ``TensorUse``."""
        names = _differing(before.code | before.values, now.code | now.values)
        return _as_reason(names or (attributes_in(self._models(), written) if written else []))

    def begin_step(self, *, computes: bool) -> None:
        """Learns from the first forward pass which buffers and floats are no constants."""
        learns = computes and self._scratch is None and self.sees_all_weights
        self._before_pass = (self._constants(self.attributes()) or {}) if learns else None

    def end_step(self) -> None:
        if (before := self._before_pass) is not None:
            now = self._constants(self.attributes()) or before
            self._scratch, self._before_pass = before.keys() & _differing(before, now), None

    def close(self) -> None:
        self._worker = None

    def _constants(self, attributes: Attributes) -> dict[str, object] | None:
        buffers = self._read(buffers_now)
        floats = {name: one for name, one in attributes.values.items() if isinstance(one, float)}
        return None if buffers is None else buffers | floats

    def _read(
        self, read: Callable[[torch.nn.Module], Mapping[str, object] | None]
    ) -> dict[str, object] | None:
        tensors: dict[str, object] = {}
        for role, model in self._models().items():
            try:
                found = read(model)
            except RuntimeError as error:  # Such as a GPU without room for the scratch memory.
                logger.warning("umbp cannot read the weights: %s", error)
                return None
            if found is None:
                return None
            tensors |= {f"{role}.{name}": one for name, one in found.items()}
        return tensors

    def _models(self) -> dict[str, torch.nn.Module]:
        try:
            return running.loaded_models(self._worker)
        except AttributeError:  # A program has deleted the model, to free its memory.
            return {}


def _differing(before: Mapping[str, object], now: Mapping[str, object]) -> list[str]:
    return [name for name in {**before, **now} if before.get(name, ...) != now.get(name, ...)]


def _as_reason(names: Sequence[str]) -> str | None:
    return f"{names[0].removeprefix('model.')} has changed" if names else None

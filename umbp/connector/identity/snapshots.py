# SPDX-License-Identifier: Apache-2.0
"""Keeps a snapshot of a worker's models, and compares them with it.

A forward pass writes many attributes and some buffers. So two snapshots with steps between them
are compared only in what passes leave alone: parameters, layers and hooks, constant buffers, and
attributes that hold a float, such as a scale. Over a pause without a pass, all attributes count.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from umbp.connector.identity import foreign
from umbp.connector.identity.attributes import Parts, identity, parts_of, structure, values
from umbp.connector.identity.engine import moves_weights, shares_experts
from umbp.connector.identity.weights import buffers_now, parameters_now
from umbp.connector.vllm_compat import running

logger = logging.getLogger(__name__)


class Snapshot(NamedTuple):
    parameters: dict[str, object]
    constants: dict[str, object]  # Buffers and floats.
    code: dict[str, object]
    caveat: str | None  # Why a change may not show.


class Snapshots:
    """Detects changes in the weights, code and attributes of one vLLM worker's models.

    A comparison returns a text that says what has changed, or None.
    """

    def __init__(self, worker: Any) -> None:
        self._worker, self._config = worker, worker.vllm_config
        self._last: Snapshot | None = None
        self._at_pause: dict[str, dict[str, object]] | None = None
        self._scratch: set[str] | None = None
        self._before_pass: dict[str, object] | None = None
        self._named = set(foreign.patches(self._parts()))  # The manifest knows of these.

    @property
    def sees_all_weights(self) -> bool:
        return not (moves_weights(self._config) or shares_experts(self._config))

    @property
    def read_bytes(self) -> int:
        """About how much a comparison reads."""
        return sum(one.nbytes for model in self._models().values() for one in model.parameters())

    def take_first(self) -> str | None:
        """Takes the first snapshot. Returns what foreign code has come since the manifest."""
        self._last = self._take(parts := self._parts(), must_read=True)
        return _as_reason(sorted(foreign.patches(parts).keys() - self._named))

    def compare(self, *, trusts: bool) -> str | None:
        """Takes a new snapshot. Returns what has changed since the last one, or None.

        It also returns a reason if there was no snapshot. Unless it ``trusts``, so it does if a
        change could go unseen, as with foreign code or unreadable weights.
        """
        before, parts = self._last, self._parts()
        now = self._last = self._take(parts, must_read=trusts and before is not None)
        if before is None:
            return "umbp cannot compare the weights"
        # A pass may empty a cache, and fill it at its next use.
        are_gone = before.constants.keys() - now.constants.keys()
        later = _flat(values(parts)) | now.constants if are_gone else now.constants
        scratch = self._scratch or set()
        constants = [
            name
            for name, value in before.constants.items()
            if later.get(name) not in (value, None) and name not in scratch
        ]
        are_known = before.parameters and now.parameters
        parameters = _differing(before.parameters, now.parameters) if are_known else []
        reason = _as_reason([*parameters, *constants, *_differing(before.code, now.code)])
        return reason or (None if trusts else now.caveat or before.caveat)

    def forget(self) -> None:
        self._last = self._at_pause = None

    def pause(self) -> None:
        """Records the models' attributes for ``resume``, if there is a snapshot and no record."""
        # An idle data-parallel rank runs passes, too.
        if self._last and not self._at_pause and not shares_experts(self._config):
            self._at_pause = values(self._parts())

    def resume(self) -> str | None:
        """Returns which attribute has changed since ``pause``, or None."""
        before, self._at_pause = self._at_pause, None
        if before is None or before == (now := values(self._parts())):
            return None
        return _as_reason(_differing(_flat(before), _flat(now)))

    def begin_step(self, *, computes: bool) -> None:
        """Records the models' buffers and floats before the first step that ``computes``.

        ``end_step`` then finds those that a forward pass changes, and ``compare`` ignores them.
        """
        learns = computes and self._scratch is None and self.sees_all_weights
        self._before_pass = (self._constants(self._parts()) or {}) if learns else None
        if computes:
            self._at_pause = None

    def end_step(self) -> None:
        if (before := self._before_pass) is not None:
            now = self._constants(self._parts()) or before
            self._scratch, self._before_pass = before.keys() & _differing(before, now), None

    def close(self) -> None:
        self._worker = self._last = None

    def _take(self, parts: Parts, *, must_read: bool) -> Snapshot:
        patches, parameters, constants = foreign.patches(parts), None, None
        where = foreign.in_doubt(parts, patches)
        caveat = where and f"umbp cannot know what foreign code computes in {where}"
        if must_read or (self.sees_all_weights and not caveat):
            some_move = moves_weights(self._config)
            parameters = self._read(lambda model: parameters_now(model, some_move=some_move))
            # An idle rank runs passes for its experts, before umbp has seen what passes write.
            constants = {} if shares_experts(self._config) else self._constants(parts)
        if parameters is None or constants is None or not self.sees_all_weights:
            caveat = caveat or "umbp cannot compare all weights"
        code = structure(parts) | {
            f"the code in {at}": identity(one) for at, one in patches.items()
        }
        return Snapshot(parameters or {}, constants or {}, code, caveat)

    def _constants(self, parts: Parts) -> dict[str, object] | None:
        floats = {
            f"{path}.{name}": one
            for path, part in parts.items()
            for name, one in vars(part).items()
            if type(one) is float and one == one  # NaN would always differ.
        }
        return None if (buffers := self._read(buffers_now)) is None else buffers | floats

    def _parts(self) -> Parts:
        return parts_of(self._models())

    def _read(self, read: Callable[[Any], Mapping[str, object] | None]) -> dict[str, object] | None:
        try:
            found = {role: read(model) for role, model in self._models().items()}
        except RuntimeError as error:  # Such as a GPU without room for the scratch memory.
            logger.warning("umbp cannot read the weights: %s", error)
            return None
        return None if None in found.values() else _flat(found)

    def _models(self) -> dict[str, torch.nn.Module]:
        try:
            return running.loaded_models(self._worker)
        except AttributeError:  # A program has deleted the model, to free its memory.
            return {}


def _flat(parts: Mapping[str, Any]) -> dict[str, object]:
    return {f"{path}.{name}": one for path, own in parts.items() for name, one in own.items()}


def _differing(before: Mapping[str, object], now: Mapping[str, object]) -> list[str]:
    return [name for name in {**before, **now} if before.get(name, ...) != now.get(name, ...)]


def _as_reason(names: Sequence[str]) -> str | None:
    return f"{names[0].removeprefix('model.')} has changed" if names else None

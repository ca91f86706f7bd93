# SPDX-License-Identifier: Apache-2.0
"""A small model, and what a program can do with it. Each place holds a number for the output."""

import functools
from collections.abc import Callable
from types import SimpleNamespace

import attrs
import torch
from torch.nn import functional

TRIES = 200
"""How many objects a program makes to get one at the address of the last."""


class Plain:
    def __init__(self, number):
        self.number = number


class Slotted:
    """It allows no weak reference."""

    __slots__ = ("number",)

    def __init__(self, number):
        self.number = number


class Cyclic(Plain):
    """Only the garbage collector frees it."""

    def __init__(self, number):
        self.number, self.me = number, self


def tensor(number):
    return torch.full((2,), float(number))


def number_in(value):
    if isinstance(value, dict):
        return sum(number_in(key) + number_in(one) for key, one in value.items())
    if isinstance(value, list | tuple | set | frozenset):
        return number_in([*value][-1])
    if hasattr(value, "number"):
        return number_in(value.number)
    if callable(value):
        return value()
    return float(value[0] if isinstance(value, torch.Tensor) else value or 0)


class Model(torch.nn.Module):
    umbp_keeps_kv = True  # It stands for a class of vLLM.

    def __init__(self):
        super().__init__()
        self.embedding = torch.nn.Parameter(tensor(1), requires_grad=False)
        self.norms = torch.nn.ParameterList([tensor(1)])  # Its ``repr`` looks at the tensor.
        self.register_parameter("parameter", None)
        self.register_buffer("buffer", None)
        self.register_module("layer", None)
        self.last, self.passes = torch.nn.Identity(), 0
        for place in PLACES.values():
            if not place.is_code:
                place.put(self, place.make(1))

    def load_weights(self, number):
        self.embedding.fill_(number)

    def forward(self):
        self.passes += 1
        numbers = [number_in(getattr(self, name)) for name in NUMBERS]
        hidden = torch.cat([self.embedding, torch.tensor(numbers)])
        return self.finish(self.last(self.layer(hidden) if self.layer else hidden))


def new_model():
    """Each model has a class of its own, which a plugin has patched."""
    return type("Patched", (Model,), {"finish": _finish(1)})()


# ---------------------------------------------------------------- writes

TENSOR_WRITES = {
    "method": lambda one, number: one.fill_(number),
    "item": lambda one, number: one.__setitem__(0, number),
    "view": lambda one, number: one.data.view(-1)[:1].copy_(tensor(number)[:1]),
    "out": lambda one, number: torch.full((2,), float(number), out=one),
    "foreach": lambda one, number: torch._foreach_copy_([one], [tensor(number)]),
    "init": torch.nn.init.constant_,
    "inplace": lambda one, number: functional.threshold(one, 99, number, inplace=True),
    "data": lambda one, number: setattr(one, "data", tensor(number)),
}
WEIGHT_WRITES = TENSOR_WRITES | {
    # No operation of PyTorch writes here, so umbp sees this only in what it fingerprints.
    "numpy": lambda one, number: one.numpy().fill(number),
    "storage": lambda one, number: one.untyped_storage().copy_(tensor(number).untyped_storage()),
}


def _inside(find):
    return {
        name: lambda one, number, write=write: write(find(one), number)
        for name, write in TENSOR_WRITES.items()
    }


def _refill(make):
    return {"update": lambda one, number: one.clear() or one.update(make(number))}


_LAST_ITEM = {"item": lambda one, number: one.__setitem__(-1, number)}


# ---------------------------------------------------------------- places


@attrs.frozen
class Place:
    """``shows_outside``: the manual says that umbp sees its changes also without a call."""

    make: Callable
    writes: dict[str, Callable] = attrs.field(factory=dict)
    shows_outside: bool = False
    is_code: bool = False
    name: str = ""

    def get(self, model):
        if self.name == "hook":
            return next(iter(model.last._forward_hooks.values()), None)
        if self.name == "method":
            return vars(model.last).get("forward")
        return (
            type(model).finish if self.name == "method of the class" else getattr(model, self.name)
        )

    def put(self, model, value):
        if self.name == "hook":
            model.last._forward_hooks.clear()
            if value:
                model.last.register_forward_hook(value)
        elif self.name == "method":
            vars(model.last).pop("forward", None)
            if value:
                model.last.forward = value
        elif self.name == "method of the class":
            type(model).finish = value or _finish_plainly
        else:
            setattr(model, self.name, value)

    def make_at(self, number, address):
        """An allocator may hand out a free address at any time. This one does whenever it can."""
        made = []
        while len(made) < TRIES:
            made.append(self.make(number))
            if id(made[-1]) == address:
                break
        return made[-1]


def _finish(number):
    return lambda _, hidden: hidden * number


def _finish_plainly(_, hidden):
    return -hidden


_ROWS = torch.arange(9.0).repeat(2, 1).T
_PLACES = {
    "parameter": Place(
        lambda number: torch.nn.Parameter(tensor(number), requires_grad=False), WEIGHT_WRITES, True
    ),
    "buffer": Place(tensor, WEIGHT_WRITES, True),
    "scale": Place(float, shows_outside=True),
    "count": Place(int),
    "text": Place(str),
    "table": Place(tensor, TENSOR_WRITES),
    "row": Place(lambda number: _ROWS[number]),
    "tables": Place(lambda number: [tensor(number)], _inside(lambda one: one[0])),
    "named_tables": Place(lambda number: {0: tensor(number)}, _inside(lambda one: one[0])),
    "nested_tables": Place(lambda number: [(tensor(number),)], _inside(lambda one: one[0][0])),
    "a_list": Place(lambda number: [number], _LAST_ITEM),
    "long_list": Place(lambda number: [0] * 300 + [number], _LAST_ITEM),
    "deep_list": Place(lambda number: [[[number]]]),
    "a_set": Place(lambda number: {number}, _refill(lambda number: {number})),
    "frozen_set": Place(lambda number: frozenset([number])),
    "by_key": Place(lambda number: {number: 0}, _refill(lambda number: {number: 0})),
    "by_value": Place(lambda number: {0: number}, _refill(lambda number: {0: number})),
    "namespace": Place(lambda number: SimpleNamespace(number=number)),
    "plain": Place(Plain),
    "slotted": Place(Slotted),
    "cyclic": Place(Cyclic),
    "closure": Place(lambda number: lambda: number),
    "partial": Place(lambda number: functools.partial(float, number)),
}
NUMBERS = list(_PLACES)
_PLACES |= {
    "layer": Place(torch.nn.ZeroPad1d, shows_outside=True),
    "hook": Place(lambda number: lambda *all: all[-1] + number, {}, True, is_code=True),
    "method": Place(lambda number: lambda hidden: hidden * (number + 1), {}, True, is_code=True),
    "method of the class": Place(_finish, {}, True, is_code=True),
}
PLACES = {name: attrs.evolve(place, name=name) for name, place in _PLACES.items()}
OBJECTS = ["plain", "slotted", "closure", "partial", "frozen_set", "namespace", "layer"]
"""Places whose objects a program can only replace."""


# ---------------------------------------------------------------- reads


def _of_each(read):
    return lambda model: [read(one) for one in (*model.parameters(), *model.buffers())]


METADATA = {
    "status": lambda _: "healthy",
    "names": lambda model: [name for name, _ in model.named_parameters()],
    "keys": lambda model: list(model.state_dict()),
    "shapes by key": lambda model: {name: one.shape for name, one in model.state_dict().items()},
    "repr": repr,
    "count": _of_each(lambda one: (one.numel(), one.nelement(), torch.numel(one), len(one))),
    "shape": _of_each(lambda one: (one.shape, one.size(), one.size(0), one.dim(), one.ndim)),
    "type": _of_each(lambda one: (one.dtype, one.type(), one.is_floating_point())),
    "bytes": _of_each(lambda one: (one.nbytes, one.itemsize, one.element_size())),
    "device": _of_each(lambda one: (one.device, one.is_cuda, one.is_meta, one.get_device())),
    "layout": _of_each(
        lambda one: (one.stride(), one.layout, one.is_contiguous(), one.storage_offset())
    ),
    "gradient": _of_each(lambda one: (one.requires_grad, one.grad, one.is_leaf, one.grad_fn)),
}
read_values = _of_each(lambda one: one.sum().item())


# ---------------------------------------------------------------- adapters


class Adapter:
    def __init__(self, adapter_id, number):
        self.id, self.loras = adapter_id, {"layer": tensor(number)}


class Adapters:
    """Stands in for vLLM's two managers of LoRA adapters, with one slot on the device."""

    def __init__(self):
        self._adapter_manager, self.loaded, self.lora_index_to_id = self, {}, [None]
        self.slots = torch.zeros(1, 2)
        self.modules = {"layer": SimpleNamespace(lora_a_stacked=(self.slots,))}

    def list_adapters(self):
        return dict(self.loaded)

    def _load_adapter(self, request):
        return Adapter(*request)

    def add(self, adapter_id, number):
        self.remove(adapter_id)
        self.loaded[adapter_id] = self._load_adapter((adapter_id, number))
        self.activate_adapter(adapter_id)

    def remove(self, adapter_id):
        self.loaded.pop(adapter_id, None)
        if self.lora_index_to_id == [adapter_id]:
            self.lora_index_to_id = [None]

    def activate_adapter(self, lora_id):
        if self.lora_index_to_id == [lora_id]:
            return False
        self.lora_index_to_id = [lora_id]
        self.slots[0].copy_(self.loaded[lora_id].loras["layer"])
        return True

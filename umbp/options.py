# SPDX-License-Identifier: Apache-2.0
"""Declares options as attrs fields, checks the values that users set, and describes the options.

An option class is a frozen attrs class whose fields are made by ``option``:

    @attrs.frozen
    class MyOptions:
        depth: int = option(8, help="Transfers in flight.", minimum=1)

Users write one flat JSON object with the options of the connector and of the backend.
``parse_options`` splits this object between the option classes. It raises ``ConfigError`` if the
user's object is wrong, and ``UsageError`` if an option class is wrong.
"""

import difflib
import json
import math
import os
import reprlib
import types
import typing
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import attrs

from umbp.errors import ConfigError, UsageError
from umbp.utils.values import (
    AmbiguousValue,
    parse_bool,
    parse_count,
    parse_milliseconds,
    parse_number,
    without_per_second,
)
from umbp.utils.values import parse_size as parse_size

DEFAULT_WHERE: Final = "kv_connector_extra_config"
"""Error messages use this name for the JSON object in which users write options."""

REQUIRED: Final[Any] = attrs.NOTHING
"""Pass this as the default of an option that users must set."""

SIZE: Final = "bytes"
"""Unit of options that are a number of bytes. Users can also write a size such as "32GiB"."""

PATH: Final = "path"
"""Unit of options that name a file or a folder. A leading ``~`` means the user's home."""

_PREFIXES: Final = "KMGT"
_NULLS: Final = ("null", "none")

_SCALARS: Final = (bool, int, float, str)

_shown = reprlib.Repr()
_shown.maxstring = _shown.maxother = 120


def option(  # noqa: PLR0913 - one keyword for each column of the table
    default: Any,
    *,
    help: str,  # noqa: A002 - the word of attrs metadata, argparse and click
    unit: str = "",
    minimum: float | None = None,
    maximum: float | None = None,
    choices: Sequence[Any] | None = None,
) -> Any:
    """Declares one option as a keyword-only attrs field.

    Set ``default`` to ``REQUIRED`` if users must choose a value. ``help`` has one or two sentences.
    If ``unit`` is "bytes", users can also write a size such as "32GiB". If it is "ms", they can
    write a time such as "30s". If it is "path", ``~`` means their home. An option whose name
    ends in ``_per_s`` is a rate, so its value may end in "/s".
    """
    metadata = {
        "help": help,
        "unit": unit,
        "minimum": minimum,
        "maximum": maximum,
        "choices": None if choices is None else tuple(choices),
    }
    return attrs.field(default=default, kw_only=True, validator=_check_range, metadata=metadata)


def parse_options(
    raw: Mapping[str, Any], *option_types: type[Any], where: str = DEFAULT_WHERE
) -> tuple[Any, ...]:
    """Returns an instance of each option class, filled with the user's options in ``raw``."""
    if not isinstance(raw, Mapping):
        raise ConfigError(
            f"{where} is {show_refused(raw)}, expected an object with option names as keys"
        )
    owners = _owners(option_types)
    _refuse_unknown(raw, owners, where)
    return tuple(_build(option_type, raw, where) for option_type in option_types)


def parse_option(option_type: type[Any], name: str, value: Any, *, written_as: str = "") -> Any:
    """Converts and checks the value of one option. Errors name it ``written_as``, if given."""
    attribute, kinds = _options(option_type)[name]
    attribute = attribute.evolve(name=written_as or name)
    typed = _typed(value, attribute, kinds, DEFAULT_WHERE)
    _check_range(None, attribute, typed)
    return typed


def format_size(count: int, *, round_up: bool = False) -> str:
    """Returns a size as text, such as "21.7 GiB". Rounds down unless ``round_up`` is True."""
    power = min(max(count.bit_length() - 1, 0) // 10, len(_PREFIXES))
    unit = f"{_PREFIXES[power - 1]}iB" if power else "bytes"
    tenths = -(-count * 10 // 1024**power) if round_up else count * 10 // 1024**power
    return f"{f'{tenths / 10:.1f}'.removesuffix('.0')} {unit}"


@attrs.frozen
class OptionRow:
    """Describes an option. ``accepts`` is its type and range, such as "int from 1 to 16"."""

    name: str
    accepts: str
    default: str
    unit: str
    help: str


def option_rows(option_type: type[Any]) -> list[OptionRow]:
    """Describes the options of a class, in order of declaration."""
    return [
        OptionRow(
            name=name,
            accepts=_expectation(attribute, kinds),
            default=_default(attribute),
            unit=attribute.metadata["unit"],
            help=attribute.metadata["help"],
        )
        for name, (attribute, kinds) in _options(option_type).items()
    ]


_Option = tuple["attrs.Attribute[Any]", tuple[type, ...]]


def _options(option_type: type[Any]) -> dict[str, _Option]:
    """Returns a dict from the name of each option to its attrs field and accepted types."""
    if not attrs.has(option_type):
        raise UsageError(f"{option_type!r} is no attrs class")
    hints = typing.get_type_hints(option_type)
    found = {}
    for attribute in attrs.fields(option_type):
        if not attribute.init:
            continue
        label = f"{option_type.__name__}.{attribute.name}"
        if "help" not in attribute.metadata:
            raise UsageError(f"{label} has no help; declare it with umbp.options.option()")
        found[attribute.name] = (attribute, _kinds(hints[attribute.name], label))
    return found


def _default(attribute: "attrs.Attribute[Any]") -> str:
    value = attribute.default
    if value is REQUIRED:
        return "required"
    if attribute.metadata["unit"] == SIZE and value is not None and value >= 1 << 10:
        shown = format_size(value)
        value = shown if parse_size(shown) == value else value
    return json.dumps(value)


def _kinds(hint: Any, label: str) -> tuple[type, ...]:
    """Returns the types that an annotation accepts, such as int and NoneType for ``int | None``."""
    is_union = typing.get_origin(hint) in (typing.Union, types.UnionType)
    kinds = typing.get_args(hint) if is_union else (hint,)
    for kind in kinds:
        if kind not in (*_SCALARS, types.NoneType):
            raise UsageError(f"{label}: {hint!r} is no union of bool, int, float, str and None")
    return tuple(kinds)


def _owners(option_types: Iterable[type[Any]]) -> dict[str, type[Any]]:
    """Returns a dict from the name of each option to the option class that declares it."""
    owners: dict[str, type[Any]] = {}
    for option_type in option_types:
        for name in _options(option_type):
            if name in owners:
                first, second = owners[name].__name__, option_type.__name__
                raise UsageError(f"option {name} is declared by both {first} and {second}")
            owners[name] = option_type
    return owners


def _refuse_unknown(raw: Mapping[str, Any], known: Iterable[str], where: str) -> None:
    names = sorted(known)
    unknown = [name for name in raw if name not in names]
    if not unknown:
        return
    shown = ", ".join(show_value(name) for name in unknown)
    near = {match for name in unknown for match in difflib.get_close_matches(str(name), names)}
    hint = (
        f"did you mean {' or '.join(sorted(near))}?"
        if near
        else f"remove it; known: {', '.join(names)}"
    )
    raise ConfigError(f"{where} has no option {shown}; {hint}")


def _build(option_type: type[Any], raw: Mapping[str, Any], where: str) -> Any:
    values = {}
    for name, (attribute, kinds) in _options(option_type).items():
        if name in raw:
            values[name] = _typed(raw[name], attribute, kinds, where)
            _check_range(None, attribute, values[name], where)
        elif attribute.default is REQUIRED:
            expected = _expectation(attribute, kinds)
            raise ConfigError(f"{where}: option {name} is required, expected {expected}")
    return option_type(**values)


def _typed(
    value: Any, attribute: "attrs.Attribute[Any]", kinds: tuple[type, ...], where: str
) -> Any:
    """Converts a value to the option's type. For example, the size "1KiB" becomes 1024."""
    is_rate = type(value) is str and attribute.name.endswith("_per_s") and str not in kinds
    try:
        plain = without_per_second(value) if is_rate else value
        value = _converted(plain, attribute.metadata, kinds)
    except AmbiguousValue as error:
        raise ConfigError(f"{where}: option {attribute.name}: {error}") from None
    except (ValueError, OverflowError):
        pass  # Refused below, unless the option takes the value as it is.
    # Not isinstance(), because in Python a bool is an int.
    if type(value) in kinds:
        if isinstance(value, float) and not math.isfinite(value):
            raise _refusal(value, attribute, "a finite number", where)
        return value
    if type(value) is int and float in kinds:
        try:
            return float(value)
        except OverflowError:
            raise _refusal(value, attribute, "a smaller number", where) from None
    raise _refusal(value, attribute, _expectation(attribute, kinds), where)


def _converted(value: Any, metadata: Mapping[str, Any], kinds: tuple[type, ...]) -> Any:
    """Returns what a value means for an option. YAML, templates and vLLM's flags change types."""
    if type(value) is str:
        return _from_text(value, metadata, kinds)
    if type(value) in kinds:
        return value
    if type(value) is float and int in kinds and value.is_integer():
        return int(value)
    if type(value) is int and float not in kinds:
        # A float never becomes text, because 1.10 would equal 1.1.
        return str(value) if str in kinds else parse_bool(str(value)) if bool in kinds else value
    return value


def _from_text(text: str, metadata: Mapping[str, Any], kinds: tuple[type, ...]) -> Any:
    unit, word = metadata["unit"], text.strip().lower()
    if word in _NULLS and types.NoneType in kinds and str not in kinds:
        return None
    if unit == SIZE:
        return parse_size(text)
    if unit == PATH:
        return os.path.expanduser(text)
    if str in kinds:
        alike = [choice for choice in metadata.get("choices") or () if str(choice).lower() == word]
        return alike[0] if len(alike) == 1 else text
    if int not in kinds and float not in kinds:
        return parse_bool(text)
    if unit == "ms":
        number = parse_milliseconds(text)
        return int(number) if number.denominator == 1 else float(number)
    text = text.strip().removesuffix(unit)
    return float(parse_number(text)) if float in kinds else parse_count(text)


def _check_range(
    _: object, attribute: "attrs.Attribute[Any]", value: Any, where: str = DEFAULT_WHERE
) -> None:
    metadata = attribute.metadata
    choices = metadata.get("choices")
    if choices is not None and value is not None and value not in choices:
        raise _refusal(value, attribute, _choices(choices), where)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return
    minimum, maximum = metadata.get("minimum"), metadata.get("maximum")
    too_small = minimum is not None and value < minimum
    too_great = maximum is not None and value > maximum
    if too_small or too_great:
        raise _refusal(value, attribute, _range(minimum, maximum), where)


def _refusal(
    value: Any, attribute: "attrs.Attribute[Any]", expected: str, where: str
) -> ConfigError:
    unit = attribute.metadata["unit"]
    suffix = f" ({unit})" if unit else ""
    if unit == SIZE:
        suffix = ' (bytes, or a size such as "32GiB")'
    return ConfigError(
        f"{where}: option {attribute.name} is {show_refused(value)}, expected {expected}{suffix}"
    )


def _expectation(attribute: "attrs.Attribute[Any]", kinds: Iterable[type]) -> str:
    """Returns what an option accepts, such as ``int from 1 to 16, or null``."""
    metadata = attribute.metadata
    choices = metadata.get("choices")
    if choices is not None:
        accepted = _choices(choices)
    else:
        names = [kind.__name__ for kind in kinds if kind is not types.NoneType]
        accepted = " or ".join(names)
        limits = _range(metadata.get("minimum"), metadata.get("maximum"))
        accepted = f"{accepted} {limits}" if limits else accepted
    return f"{accepted}, or null" if types.NoneType in kinds else accepted


def _choices(choices: Iterable[Any]) -> str:
    return "one of " + ", ".join(json.dumps(choice) for choice in choices)


def _range(minimum: float | None, maximum: float | None) -> str:
    if minimum is not None and maximum is not None:
        return f"from {minimum} to {maximum}"
    if minimum is not None:
        return f"at least {minimum}"
    return f"at most {maximum}" if maximum is not None else ""


def show_refused(value: Any) -> str:
    """Returns a number or a truth value, and else only the type: the value could be a secret."""
    if value is None or isinstance(value, int | float):
        return show_value(value)
    kinds: dict[type, str] = {str: "unusable text", list: "a list", dict: "an object"}
    return kinds.get(type(value), f"of type {type(value).__name__}")


def show_value(value: Any) -> str:
    """Returns a value as the user wrote it, on one line. Shortens long values."""
    if value is None or isinstance(value, bool):
        return json.dumps(value)
    return _shown.repr(value).replace("\n", " ")

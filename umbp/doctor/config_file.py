# SPDX-License-Identifier: Apache-2.0
"""Reads ``--config`` of the doctor: JSON, a file with JSON, or the YAML file of ``vllm serve``."""

import contextlib
import difflib
import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import attrs
import yaml

from umbp.connector.advice import FROM_LMCACHE
from umbp.errors import ConfigError
from umbp.utils.text_files import read_settings
from umbp.utils.values import parse_count

TRANSFER_FLAG: Final = "kv-transfer-config"

_BYTES_MAX: Final = 1 << 20
_YAML_VALUES_MAX: Final = 100_000

_STRING_OR_SIZE: Final = re.compile(
    r'"(\\.|[^"\\])*"?|(?<![\w.])(?P<size>[\d.]+[kmgt]|\d+[KMGT])\b'
)
"""In JSON, vLLM also takes a size such as 32G without quotes."""

_DEPLOYMENT: Final = re.compile(
    r"""^[ {"']{0,6}(apiVersion|servingEngineSpec|services)["']?:"""
    r"|^[^#\n]*--kv[-_]transfer[-_]config",
    re.MULTILINE,
)
"""A file of Kubernetes, Helm or Compose, or any file with vLLM's command line."""

_SETTINGS: Final = re.compile(r"[{:=]")

_NOT_PLAIN: Final = (
    "vLLM reads only UTF-8, and JSON only without a byte order mark; save the file as UTF-8 "
    "without a byte order mark"
)
_NOT_JSON: Final = (
    f"this file is YAML, and vLLM takes only JSON as --{TRANSFER_FLAG}; write it as JSON, or "
    f'indent it below "{TRANSFER_FLAG}:" in the file of vllm serve --config'
)
_NOT_YAML: Final = (
    f"this file has vLLM's flags, so it is no value for --{TRANSFER_FLAG}, and vllm serve --config "
    f"takes only files that end in .yaml or .yml; rename it, or keep only the value of that flag"
)

_READ_FLAGS: Final = (
    *(f"{kind}-parallel-size" for kind in ("tensor", "pipeline", "data")),
    *(f"{kind}-context-parallel-size" for kind in ("decode", "prefill")),
    *(
        "data-parallel-size-local",
        "kv-cache-dtype",
        "prefix-caching-hash-algo",
        "prefix-match-unit",
    ),
    *("enable-prefix-caching", "enable-sleep-mode", "trust-remote-code", "block-size"),
    *("kv-events-config", "speculative-config", "weight-transfer-config"),
    *("enable-cumem-allocator", "shutdown-timeout", "disable-log-stats", "scheduler-cls"),
)
"""The flags on which umbp's checks and sizes depend most."""


@attrs.frozen
class ConfigFile:
    """What a user has configured.

    Attributes:
        transfer: The value of ``--kv-transfer-config``, or just umbp's options.
        flags: The other flags in vLLM's YAML file, by their names with hyphens.
        flaw: Why vLLM cannot read this file as it is, although its meaning is clear, and the fix.
    """

    transfer: Mapping[str, Any]
    flags: Mapping[str, Any] = attrs.field(factory=dict)
    flaw: str = ""

    def count(self, flag: str, default: int = 1, least: int = 1) -> int:
        value = self.flags.get(flag, default)
        if not re.fullmatch(r"\d{1,9}", str(value).strip()) or int(value) < least:
            raise ConfigError(f"{flag} is {value!r:.60}, expected a whole number from {least}")
        return int(value)

    def is_on(self, flag: str, default: bool) -> bool:
        value = False if self.flags.get(f"no-{flag}") is True else self.flags.get(flag, default)
        if not isinstance(value, bool):
            raise ConfigError(f"{flag} is {value!r:.60}; vLLM takes true or false, without quotes")
        return value

    def misspelt_flags(self) -> list[str]:
        """Returns a line for each flag that is nearly one that umbp reads."""
        return [
            f"umbp does not read the flag {flag}; did you mean {near}?"
            for flag in (name.partition(".")[0].removeprefix("no-") for name in self.flags)
            for near in difflib.get_close_matches(flag.lower(), _READ_FLAGS, n=1, cutoff=0.9)
            if near != flag
        ]

    def section(self, flag: str) -> Mapping[str, Any] | None:
        """Returns a flag whose value is an object, or None if it is not given."""
        return _section(self.flags, flag, "--config")


def shown(value: object) -> str:
    """Returns a misplaced value for an error. It omits settings inside it, such as credentials."""
    if isinstance(value, Mapping):
        return "an object"
    if isinstance(value, list) and not all(isinstance(one, int | float) for one in value):
        return "a list"
    return "text with settings in it" if _SETTINGS.search(str(value)) else f"{value!r:.60}"


def read_config_file(given: str) -> ConfigFile:
    """Reads a JSON object, or the file with this name. Raises ``ConfigError``."""
    if given.lstrip().startswith("{"):
        return ConfigFile(_json(given, "--config", "put it in single quotes"))
    # JSON with quotes or a flag in front of it is taken for the name of a file.
    start, brace, _ = given.partition("{")
    where, path = f"--config {start}{brace and '{...}'}", Path(given.removeprefix("@"))
    try:
        text, encoding = read_settings(path, _BYTES_MAX)
    except ValueError as error:
        raise ConfigError(
            f"{where} cannot be read ({error}); give a JSON object or the name of a file"
        ) from error
    if _DEPLOYMENT.search(text):
        raise ConfigError(
            f"{where} describes a deployment; pass only the value of --{TRANSFER_FLAG} from it, "
            "or the YAML file of vllm serve --config"
        )
    suffix = path.suffix.lower()
    is_json = suffix not in (".yaml", ".yml") and bool(re.search(r"^[{\[]", text.lstrip(), re.M))
    found = _json(text, where) if is_json else _yaml(text, where)
    is_plain = encoding == "utf-8" or (encoding == "utf-8-sig" and not is_json)
    flaw = "" if is_plain else _NOT_PLAIN
    flags = {_flag(name): value for name, value in found.items()}
    if (transfer := _section(flags, TRANSFER_FLAG, where)) is not None:
        # Without a suffix, this may be a pipe or a copy of the file that vLLM gets.
        if is_json or path.suffix not in ("", ".yaml", ".yml"):
            flaw = flaw or _NOT_YAML
        return ConfigFile({"kv_connector": None, **transfer}, flags, flaw)
    if not is_json and ("model" in found or any("-" in str(name) for name in found)):
        is_lmcache = flags.get("kv-offloading-backend") == "lmcache"
        fix = (
            f"add it in place of the flags for LMCache; {FROM_LMCACHE}" if is_lmcache else "add it"
        )
        raise ConfigError(f"{where} has no {TRANSFER_FLAG}, so vLLM would run without umbp; {fix}")
    if not is_json:
        try:
            _json(text, where)
        except ConfigError:
            flaw = flaw or _NOT_JSON
    return ConfigFile(found, flaw=flaw)


def _flag(name: object) -> str:
    flag, dot, inner = str(name).partition(".")
    return flag.replace("_", "-") + dot + inner


def _section(flags: Mapping[str, Any], wanted: str, where: str) -> Mapping[str, Any] | None:
    """Returns the object of a flag. As in vLLM, dotted names replace the whole value."""
    dotted: dict[str, Any] = {}
    for name, given in flags.items():
        flag, *path = name.split(".")
        if flag == wanted and path:
            if isinstance(given, bool):
                raise ConfigError(f"{where}: vLLM drops the value of {name}; put it in quotes")
            inner = dotted
            for key in path[:-1]:
                if not isinstance(inner.get(key), dict):
                    inner[key] = {}
                inner = inner[key]
            inner[path[-1]] = given if isinstance(given, dict) else str(given)
            with contextlib.suppress(ValueError):
                inner[path[-1]] = json.loads(str(given))
    if not dotted and wanted not in flags:
        return None
    value = dotted or flags[wanted]
    where = f"{where}: {wanted}"
    if isinstance(value, str):
        value = _json(value, where)
    if not isinstance(value, dict):
        raise ConfigError(
            f"{where} is {shown(value)}, expected an object; indent its keys below it"
        )
    return value


def _json(text: str, where: str, advice: str = "") -> dict[str, Any]:
    try:
        found = json.loads(_STRING_OR_SIZE.sub(_as_json, text))
    except (ValueError, RecursionError) as error:
        advice = advice or "vLLM takes no comments, no comma before }, and only double quotes"
        raise ConfigError(f"{where} is not valid JSON: {error}; {advice}") from error
    if not isinstance(found, dict):
        raise ConfigError(f"{where} is a JSON {type(found).__name__}, expected an object")
    return found


def _as_json(found: re.Match[str]) -> str:
    return str(parse_count(found["size"])) if found["size"] else found[0]


def _yaml(text: str, where: str) -> dict[str, Any]:
    try:
        _count_values(yaml.compose(text, yaml.SafeLoader))
        found = yaml.safe_load(text)
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        mark = getattr(error, "problem_mark", None)
        at_line = f"line {mark.line + 1}: " if mark else ""
        problem = getattr(error, "problem", None) or error
        raise ConfigError(f"{where} is not valid YAML: {at_line}{problem}") from error
    if not isinstance(found, dict):
        raise ConfigError(f"{where} has no settings; write a JSON object, or vLLM's YAML file")
    return found


def _count_values(root: object) -> None:
    """Aliases let a small file stand for any number of values."""
    nodes = [root]
    for node in nodes:
        if isinstance(node, yaml.CollectionNode):
            nodes += node.value
        elif isinstance(node, tuple):
            nodes += node
        if len(nodes) > _YAML_VALUES_MAX:
            raise ValueError(f"it has more than {_YAML_VALUES_MAX:,} values; use fewer aliases")

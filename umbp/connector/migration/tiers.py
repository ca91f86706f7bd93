# SPDX-License-Identifier: Apache-2.0
"""Reads vLLM's ``secondary_tiers``, which become umbp's disk or its store.

A tier of the type ``obj`` gets only advice. Its endpoint and its keys belong in AWS's variables,
and without the endpoint, the same name would be another bucket.
"""

import os
from collections.abc import Mapping
from typing import Any, Final

from umbp.backends.cache.store.url import StoreUrl
from umbp.connector.migration.table import TIERS
from umbp.errors import ConfigError

_VARIABLES: Final = {
    "scheme and endpoint_override": "AWS_ENDPOINT_URL",
    "region": "AWS_REGION",
    "access_key": "AWS_ACCESS_KEY_ID",
    "secret_key": "AWS_SECRET_ACCESS_KEY",
    "session_token": "AWS_SESSION_TOKEN",
}
"""What replaces the keys of an ``obj`` tier's ``store_config``."""


def folder_tier(tiers: Any) -> dict[str, Any]:
    """Returns the settings of the ``fs`` tier, as ``secondary_tiers.KEY``.

    If a tier has another type, returns only that type. Raises ``ConfigError`` for several folders,
    and for a bucket.
    """
    if not isinstance(tiers, list) or not all(isinstance(one, Mapping) for one in tiers):
        raise ConfigError(f"option {TIERS} is not a list of objects; write it as vLLM takes it")
    for other in (one for one in tiers if one.get("type") != "fs"):
        if other.get("type") == "obj" and other.get("client", "nixl-obj") == "nixl-obj":
            raise _refusal_of_bucket(other)
        return {f"{TIERS}.type": other.get("type")}
    if len(tiers) > 1:
        raise ConfigError(f"option {TIERS} lists {len(tiers)} disks, but umbp has one; keep one")
    if tiers and not tiers[0].get("root_dir"):
        raise ConfigError(f"option {TIERS} has a disk without root_dir; set it to a directory")
    return {f"{TIERS}.{key}": value for one in tiers for key, value in one.items()}


def folder_url(root_dir: Any) -> Any:
    """Returns the ``store_url`` for a tier's ``root_dir``, which may be relative."""
    if not isinstance(root_dir, str):
        return root_dir
    return str(StoreUrl(os.path.abspath(os.path.expanduser(root_dir))))


def shown_url(url: Any) -> str | None:
    """Returns a store's URL if it is valid. Any other may hold a password."""
    try:
        return str(StoreUrl.parse(url)) if isinstance(url, str) else None
    except ConfigError:
        return None


def _refusal_of_bucket(tier: Mapping[str, Any]) -> ConfigError:
    config = tier.get("store_config")
    config = config if isinstance(config, Mapping) else {}
    url = shown_url(f"s3://{config.get('bucket', '')}/{tier.get('prefix', '')}")
    steps = [
        f'remove {TIERS}, and set store_url to "{url or "s3://bucket/prefix"}" and '
        "store_capacity_bytes to the space for all hosts",
        *(
            f"for {keys}, set the variable {name}"
            for keys, name in _VARIABLES.items()
            if config.get(keys.split()[-1])
        ),
    ]
    if not config.get("access_key"):
        steps.append("for the role of the cloud's instance, end the URL with ?credentials=instance")
    return ConfigError(
        f"option {TIERS} has a tier of the type 'obj', but umbp takes a bucket's endpoint and keys "
        f"only from AWS's variables; {'; '.join(steps)}"
    )

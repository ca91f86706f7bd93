# SPDX-License-Identifier: Apache-2.0
"""umbp takes every configuration that a page shows."""

import itertools
import json
import re
import shlex
from pathlib import Path
from typing import Any

import pytest
import yaml

from umbp.connector.start.config import read_options
from umbp.machine.amd_driver import amd_driver
from umbp.machine.limits import MemoryLimits

ROOT = Path(__file__).parents[2]
PAGES = (ROOT / "README.md", *sorted([*ROOT.glob("docs/*.md"), *ROOT.glob("deploy/*.sh")]))


def configurations() -> list[tuple[str, dict[str, Any]]]:
    """Finds every whole configuration that a page shows."""
    found = []
    for path in PAGES:
        text = path.read_text(encoding="utf-8")
        for match in re.finditer(r'\{\n *"kv_connector"(?!: "MoRIIO)', text):
            place = f"{path.name}:{text.count(chr(10), 0, match.start()) + 1}"
            found.append((place, json.JSONDecoder().raw_decode(text, match.start())[0]))
    return found


CONFIGURATIONS = configurations()


def test_configurations_are_found() -> None:
    named = {place.partition(":")[0] for place, _ in CONFIGURATIONS}
    pages = {"README.md", "quickstart.md", "recipes.md", "mori.md", "deploy.md"}
    assert named >= pages


@pytest.mark.parametrize(("place", "config"), CONFIGURATIONS)
def test_every_configuration_that_a_page_shows_is_taken(place: str, config: dict[str, Any]) -> None:
    options = config.get("kv_connector_extra_config", {})
    if config["kv_connector"] == "MultiConnector":
        options = options["connectors"][0]["kv_connector_extra_config"]
    read_options(options)


def test_the_recipe_for_amd_reserves_its_pool_and_stays_within_the_drivers_limit():
    recipe = (ROOT / "deploy/kimi-k3.sh").read_text(encoding="utf-8")
    assert "This recipe has not run" in recipe
    (command,) = re.findall(r"vllm serve (.*?}')", recipe.replace("\\\n", ""), re.S)
    flags = dict(itertools.pairwise(shlex.split(command)))
    config = json.loads(flags["--kv-transfer-config"])
    options, _, pool = read_options(config["kv_connector_extra_config"])
    (pages,) = re.findall(r"echo (\d+) .*2048kB/nr_hugepages", recipe)
    ranks, size = int(flags["--tensor-parallel-size"]), pool.total_capacity_bytes
    assert (options.backend, pool.use_hugepages, size) == ("memory", True, int(pages) << 21)
    assert int(flags["--decode-context-parallel-size"]) == ranks == 8
    assert f"a pool of {size // ranks >> 30} GiB" in recipe
    host = MemoryLimits(total_bytes=3 * 10**12, available_bytes=3 * 10**12)
    assert size <= min(host.advised_bytes, amd_driver(host, is_rocm=True).limit_bytes or size)


def test_the_recipe_for_ray_gives_a_configuration_that_is_taken() -> None:
    (application,) = yaml.safe_load((ROOT / "deploy/ray-serve.yaml").read_text())["applications"]
    (model,) = application["args"]["llm_configs"]
    read_options(model["engine_kwargs"]["kv_transfer_config"]["kv_connector_extra_config"])


def test_no_page_shows_a_block_of_bare_options() -> None:
    for path in PAGES:
        for block in re.findall(r"```json\n(.*?)```", path.read_text(encoding="utf-8"), re.S):
            assert "capacity_bytes" not in block or '"kv_connector"' in block, path.name


def test_every_server_with_a_disk_or_a_store_gets_time_to_write_it() -> None:
    found = {}
    for path in PAGES:
        text = path.read_text(encoding="utf-8").replace("\\\n", "")
        for command in re.findall(r"^    \S.* --kv-transfer-config (?:'[^']*'|.*)", text, re.M):
            if "disk_path" in command or "store_url" in command:
                found[path.name, command] = "--shutdown-timeout" in command
    assert {name for name, _ in found} == {"recipes.md", "store.md"}
    assert [place for place, has_time in found.items() if not has_time] == []


def test_the_example_for_a_program_gives_a_configuration_that_is_taken() -> None:
    page = (ROOT / "docs/recipes.md").read_text(encoding="utf-8")
    (example,) = re.findall(r"```python\n(.*?)^if __name__", page, re.M | re.S)
    names: dict[str, Any] = {}
    exec(example, names)
    assert names["umbp"].kv_connector == "UMBPConnector"
    read_options(names["umbp"].kv_connector_extra_config)

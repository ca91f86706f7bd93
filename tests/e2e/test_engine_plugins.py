# SPDX-License-Identifier: Apache-2.0
"""An engine with code of a plugin neither gets an ordinary engine's KV, nor leaves it any."""

import model_changes as changes
import pytest
from engine import EngineSettings, full_blocks, prompt
from ways_to_patch import WAYS

pytestmark = pytest.mark.slow

TOKENS, OTHER = prompt(205, seed=7500), prompt(205, seed=7501)
COVERED = full_blocks(205)


def after_the_load(_, change):
    """Reaches the model as a plugin does, and takes its own patch back."""
    from vllm.model_executor.model_loader import base_loader

    plain = base_loader.initialize_model

    def initialize(*args, **kwargs):
        base_loader.initialize_model = plain
        change(model := plain(*args, **kwargs), True)
        return model

    base_loader.initialize_model = initialize


def after_the_warm_up(_, change):
    from vllm.v1.worker.cpu_worker import CPUWorker

    plain = CPUWorker.compile_or_warm_up_model

    def warm_up(worker):
        CPUWorker.compile_or_warm_up_model = plain
        change(worker.get_model(), True)
        return plain(worker)

    warm_up.umbp_keeps_kv = True  # So that only the hook can show.
    CPUWorker.compile_or_warm_up_model = warm_up


def patch_a_layer(_, way):
    """Stays in place, but only in this engine's process."""
    from vllm.model_executor.layers.linear import RowParallelLinear

    WAYS[way](pytest.MonkeyPatch(), RowParallelLinear, "forward")


def swap_the_class(model, _):
    kind = type(layer := model.model.layers[0].mlp.down_proj)
    layer.__class__ = type("Steered", (kind,), {"forward": changes.steered(kind.forward)})


@pytest.fixture(scope="module")
def life(engines, tmp_path_factory):
    folder = tmp_path_factory.mktemp("plugins")
    disk = {"disk_path": str(folder / "kv"), "disk_capacity_bytes": 1 << 28}

    def answer(tokens, *plugin, **options):
        engine = engines.process()
        if plugin:
            engine.run(*plugin)
        engine.start(EngineSettings(options=disk | options | {"disk_restore": "always"}), folder)
        answers = [engine.answer(one, max_tokens=6) for one in tokens]
        engine.close()
        return [(one.tokens, one.external_tokens) for one in answers]

    return answer


@pytest.fixture(scope="module")
def plain(life):
    ((tokens, _),) = life([TOKENS])
    return tokens


PLUGINS = [
    (after_the_load, changes.hook),
    *(
        pytest.param(*one, marks=pytest.mark.xslow)
        for one in (
            (after_the_load, changes.global_hook),
            (after_the_load, changes.forward_of_layer),
            (after_the_load, changes.forward_of_class),
            (after_the_load, changes.function_of_torch),
            (after_the_load, swap_the_class),
            (after_the_warm_up, changes.hook),
        )
    ),
]


@pytest.mark.parametrize(("way", "change"), PLUGINS, ids=lambda one: one.__name__)
def test_a_plugin_shares_no_kv_with_an_ordinary_engine(life, plain, way, change):
    new = prompt(205, seed=f"{way.__name__} {change.__name__}")
    (steered, restored), _ = life([TOKENS, new], way, change)
    assert (steered != plain, restored) == (True, 0)
    old, (_, restored) = life([TOKENS, new])
    assert (old, restored) == ((plain, COVERED), 0)


@pytest.mark.xslow
@pytest.mark.parametrize("way", ["partialmethod", "exec", "swapped __code__"])
def test_a_patch_of_any_type_restores_no_ordinary_kv(life, plain, way):
    ((steered, restored),) = life([TOKENS], patch_a_layer, way)
    assert (steered != plain, restored) == (True, 0)


@pytest.mark.xslow
def test_only_a_name_lets_engines_with_the_same_plugin_share(life):
    def restored(*plugin, **options):
        return [count for _, count in life([TOKENS, OTHER], *plugin, **options)]

    plugin = after_the_load, changes.hook
    assert [restored(*plugin) for _ in range(2)] == [[0, 0]] * 2
    named = [restored(*plugin, key_namespace="steered") for _ in range(2)]
    assert named == [[0, 0], [COVERED] * 2]
    assert restored(key_namespace="steered") == [0, 0]

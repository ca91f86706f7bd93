# SPDX-License-Identifier: Apache-2.0
"""A disk of 0.14.0 restores whole. If its KV may be wrong, it needs ``disk_adopt`` for that."""

import sys

import pytest
from engine import EngineSettings, full_blocks, prompt
from hybrids import QWEN
from model_changes import log_start_line
from old_releases import commit_of

from benchmarks.hits.judge.versions import unpack_package
from lab.releases import vllm_is_before
from umbp import __version__
from umbp.cli.main import main
from umbp.errors import ConfigError

pytestmark = pytest.mark.xslow

TOKENS = prompt(385, seed=7400)


def use_package(_, folder):
    for name in [name for name in sys.modules if name.partition(".")[0] == "umbp"]:
        del sys.modules[name]
    sys.path.insert(0, str(folder))
    return __import__("umbp").__version__


@pytest.fixture(scope="module")
def package(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    try:
        unpack_package(commit_of("0.14.0"), folder)
    except ConfigError:
        pytest.skip("git lacks this release")
    return folder


@pytest.mark.parametrize("model", ["llama", QWEN.name])
def test_only_kv_that_may_be_wrong_needs_the_option(engines, package, tmp_path, capsys, model):
    def life(*, is_old=False, tokens=TOKENS, **options):
        engines.end_started()
        engine = engines.process()
        assert not is_old or engine.run(use_package, package) == "0.14.0"
        engine.run(log_start_line)
        options |= {"disk_path": str(tmp_path / "kv"), "disk_capacity_bytes": 1 << 28}
        arguments = QWEN.arguments if model == QWEN.name else {}
        options["disk_restore"] = "always"
        engine.start(EngineSettings(model=model, options=options, arguments=arguments), tmp_path)
        answers = [engine.answer(tokens, max_tokens=4) for _ in range(2)]
        log = engine.log()
        engine.close()
        return answers, log

    (_, own_hit), _ = life(is_old=True)
    is_doubted = model == QWEN.name or vllm_is_before(0, 32)
    if is_doubted:  # It stores this prefix under its own namespace.
        (first, _), log = life(tokens=TOKENS[:257])
        assert (first.external_tokens, '"disk_adopt": true' in log) == (0, True)
    (first, _), _ = life(disk_adopt=is_doubted)
    assert (first.tokens, first.external_tokens) == (own_hit.tokens, full_blocks(len(TOKENS)))
    assert main(["disk", str(tmp_path / "kv")]) == 0
    rows = capsys.readouterr().out
    assert ("unknown" in rows, __version__ in rows) == (True, True)
    assert (f"unknown, {__version__}" in rows) != is_doubted

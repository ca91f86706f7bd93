# SPDX-License-Identifier: Apache-2.0
"""The disk of a release before 0.16 is a miss, and restores whole with ``disk_adopt``."""

import sys

import pytest
from engine import EngineSettings, full_blocks, prompt
from hybrids import QWEN
from model_changes import log_start_line
from old_releases import commit_of

from benchmarks.hits.judge.versions import unpack_package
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


def reported_as_unadopted(engine):
    return engine.scheduler.connector._reports._read()[1]["disk_unadopted_bytes"]


@pytest.mark.parametrize(
    ("release", "model"), [("0.14.0", "llama"), ("0.15.0", "llama"), ("0.15.0", QWEN.name)]
)
def test_old_kv_needs_the_option_and_waits_for_it(engines, tmp_path, capsys, release, model):
    (package := tmp_path / "release").mkdir()
    try:
        unpack_package(commit_of(release), package)
    except ConfigError:
        pytest.skip("git lacks this release")

    def life(*, is_old=False, tokens=TOKENS, **options):
        engines.end_started()
        engine = engines.process()
        assert not is_old or engine.run(use_package, package) == release
        engine.run(log_start_line)
        options |= {"disk_path": str(tmp_path / "kv"), "disk_capacity_bytes": 1 << 28}
        arguments = QWEN.arguments if model == QWEN.name else {}
        options["disk_restore"] = "always"
        engine.start(EngineSettings(model=model, options=options, arguments=arguments), tmp_path)
        answers = [engine.answer(tokens, max_tokens=4) for _ in range(2)]
        log, unadopted = engine.log(), 0 if is_old else engine.run(reported_as_unadopted)
        engine.close()
        return answers, ('"disk_adopt": true' in log, unadopted > 0)

    (_, own_hit), _ = life(is_old=True)
    (first, _), advice = life(tokens=TOKENS[:257])  # It stores this prefix under its own name.
    assert (first.external_tokens, advice) == (0, (True, True))
    (first, _), advice = life(disk_adopt=True)
    assert (first.tokens, first.external_tokens) == (own_hit.tokens, full_blocks(len(TOKENS)))
    assert advice == (False, False)
    assert main(["disk", str(tmp_path / "kv")]) == 0
    rows = capsys.readouterr().out.splitlines()
    assert [__version__ in one for one in rows if "needs disk_adopt" in one] == [False]
    assert any(__version__ in one for one in rows)

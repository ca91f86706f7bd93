# SPDX-License-Identifier: Apache-2.0
"""``umbp reset`` reaches the engines of MORI's server."""

import os

from umbp.backends.mori.server.options import StandaloneOptions
from umbp.backends.standalone import StandaloneBackend
from umbp.cli.main import main


def test_the_command_ends_the_epochs_of_all_models(server, capsys):
    sources = [StandaloneBackend.open_epoch(StandaloneOptions(**server.options)) for _ in range(2)]
    for number, source in enumerate(sources):
        source.narrow_to(bytes([number]) * 16)
    before = {sources[0].advance(), sources[1].current()}
    assert main(["reset", str(server.address)]) == 0
    assert f"reached process {os.getpid()} (" in capsys.readouterr().out
    assert before.isdisjoint(source.current() for source in sources)

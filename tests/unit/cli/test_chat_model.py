# SPDX-License-Identifier: Apache-2.0
"""A model is a folder, or is fetched from Hugging Face."""

import io
from pathlib import Path

import pytest
from rich.console import Console

from umbp.demo.chat_model import fetch_model
from umbp.errors import ConfigError

CONSOLE = Console(file=io.StringIO())


def test_a_folder_is_used_as_it_is(tmp_path: Path) -> None:
    assert fetch_model(str(tmp_path), CONSOLE) == str(tmp_path)


@pytest.mark.parametrize("model", ["/no/such/folder", "no-such-organisation/no-such-model"])
def test_a_model_that_cannot_be_fetched_is_one_line(
    model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    constants = pytest.importorskip("huggingface_hub.constants")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(ConfigError, match=f"--model {model} cannot be fetched; name a") as error:
        fetch_model(model, CONSOLE)
    assert "\n" not in str(error.value)

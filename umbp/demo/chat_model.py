# SPDX-License-Identifier: Apache-2.0
"""The chat model that the demo runs."""

from pathlib import Path
from typing import TYPE_CHECKING, Final

from umbp.errors import ConfigError
from umbp.utils.console import step

if TYPE_CHECKING:
    from rich.console import Console

MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
_REVISIONS: Final = {MODEL: "12fd25f77366fa6b3b4b768ec3050bf629380bac"}
"""The demo uses a fixed revision of its model, so that it always gives the same answer."""

_FILES: Final = ["*.json", "*.safetensors", "*.txt"]


def fetch_model(model: str, console: "Console") -> str:
    """Returns the folder of a model. If ``model`` is a name, downloads it from Hugging Face."""
    if Path(model).is_dir():
        return model
    from huggingface_hub import snapshot_download

    try:
        with step(console, f"fetching {model}"):
            return str(
                snapshot_download(model, revision=_REVISIONS.get(model), allow_patterns=_FILES)
            )
    except (OSError, ValueError) as error:
        reason = str(error).partition("\n")[0]
        raise ConfigError(
            f"--model {model} cannot be fetched; name a folder that has it ({reason})"
        ) from error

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
_TIMEOUT_MAX_S: Final = 3600
"""A host may set the hub's timeouts to decades, which overflows in the HTTP library."""


def fetch_model(model: str, console: "Console") -> str:
    """Returns the folder of a model. If ``model`` is a name, downloads it from Hugging Face."""
    if Path(model).is_dir():
        return model
    from huggingface_hub import constants, snapshot_download

    # The hub prefers these to any argument.
    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, _TIMEOUT_MAX_S)
    constants.HF_HUB_DOWNLOAD_TIMEOUT = min(constants.HF_HUB_DOWNLOAD_TIMEOUT, _TIMEOUT_MAX_S)
    try:
        with step(console, f"fetching {model}"):
            return str(
                snapshot_download(model, revision=_REVISIONS.get(model), allow_patterns=_FILES)
            )
    except Exception as error:  # The errors of the hub's libraries have no common base.
        reason = str(error).strip().partition("\n")[0] or type(error).__name__
        raise ConfigError(
            f"--model {model} cannot be fetched; name a folder that has it ({reason})"
        ) from error

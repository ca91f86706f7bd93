# SPDX-License-Identifier: Apache-2.0
"""``umbp demo``: answers a prompt from restored KV."""

import json
from pathlib import Path
from typing import Annotated, Any

import typer

from umbp.demo.chat_model import MODEL
from umbp.errors import ConfigError


def demo(
    backend: Annotated[str, typer.Option(metavar="NAME", help="The backend to use.")] = "memory",
    option: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=VALUE",
            help="Set an option of the connector or the backend (see `umbp options`). Can be given"
            " several times.",
        ),
    ] = None,
    prompt_tokens: Annotated[
        int, typer.Option(min=1, metavar="N", help="Longest prompt, in tokens.")
    ] = 3000,
    max_tokens: Annotated[
        int, typer.Option(min=1, metavar="N", help="Longest output, in tokens.")
    ] = 48,
    model: Annotated[
        str,
        typer.Option(
            metavar="MODEL",
            help="A chat model: its name on Hugging Face, or a folder. `chat` is the default."
            " `hybrid` is a tiny model with recurrent state, and needs no download.",
        ),
    ] = MODEL,
    model_dir: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Use the model in DIR. If DIR is empty, write it there."),
    ] = None,
    keep_logs: Annotated[bool, typer.Option("--keep-logs", help="Keep vLLM's log.")] = False,
    json_file: Annotated[
        Path | None, typer.Option("--json", metavar="FILE", help="Also write the result as JSON.")
    ] = None,
    disk: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR", help="Also store KV there, and restore the prompt with a new engine."
        ),
    ] = None,
) -> int:
    """Answer a prompt with vLLM from restored KV.

    A small model answers one prompt three times: without cached KV, from vLLM's prefix cache, and
    from KV that umbp stored and restored. Exit status 0: the answers are equal, and umbp restored
    as many tokens as the prefix cache had.
    """
    options = dict(map(_key_value, option or ()))
    if "backend" in options:
        raise ConfigError(f"--option backend={options['backend']}: name the backend with --backend")
    if disk is not None:
        options = {"disk_capacity_bytes": 4 << 30, **options, "disk_path": str(disk.absolute())}
    from umbp.demo.engine import connector_options
    from umbp.demo.models import demo_model
    from umbp.demo.run import DemoSettings, run_demo

    return run_demo(
        DemoSettings(
            options=connector_options(backend, options),
            model=demo_model(model),
            model_directory=model_dir,
            prompt_tokens=prompt_tokens,
            max_tokens=max_tokens,
            json_file=json_file,
            keep_logs=keep_logs,
        )
    )


def _key_value(text: str) -> tuple[str, Any]:
    """Reads the argument of ``--option``. The value is JSON or plain text."""
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise ConfigError(f"--option {text!r} is not of the form KEY=VALUE")
    try:
        return name, json.loads(value)
    except ValueError:
        return name, value

# SPDX-License-Identifier: Apache-2.0
"""The two kinds of model that ``umbp demo`` runs, with their prompts."""

import random
import shutil
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import attrs

from umbp.check.text import ACCESS_CODE, QUESTION
from umbp.demo import engine
from umbp.demo.chat_model import MODEL, fetch_model
from umbp.demo.engine_log import cache_directory
from umbp.demo.prompt import fit_prompt
from umbp.demo.random_model import QWEN_NEXT, make_model
from umbp.errors import ConfigError
from umbp.utils.console import step

if TYPE_CHECKING:
    from rich.console import Console

_RANDOM_TOKENS_MIN: Final = 128
_SPECIAL_TOKENS: Final = 3


@attrs.frozen
class ChatModel:
    """A chat model, which answers a question about a document."""

    name: str
    question = QUESTION

    def provide(self, directory: Path | None, console: "Console") -> str:
        """Returns the model's folder. If ``directory`` has no model yet, copies it there."""
        name = MODEL if self.name == "chat" and not Path("chat/config.json").exists() else self.name
        if directory is None:
            return fetch_model(name, console)
        return _fill(directory, lambda new: shutil.copytree(fetch_model(name, console), new))

    def start(self, folder: str, options: Mapping[str, Any]) -> engine.DemoEngine:
        return engine.DemoEngine(folder, options)

    def prompt(self, token_count: int, started: engine.DemoEngine) -> list[int]:
        return fit_prompt(token_count, started.encode_chat)

    def answer_lines(self, requests: Sequence[engine.RequestRecord]) -> list[str]:
        texts = dict.fromkeys(request.answer_text.strip() for request in requests)
        lines = [f"Question: {QUESTION}", *(f"Answer:   {text}" for text in texts)]
        if ACCESS_CODE not in requests[-1].answer_text:
            lines.append(f"(The document says {ACCESS_CODE}; the model is small and can be wrong.)")
        return lines


class HybridModel:
    """A tiny Qwen3-Next with recurrent state. Weights and prompt are random."""

    name = "hybrid"
    question = None

    def provide(self, directory: Path | None, console: "Console") -> str:
        def write(new: Path) -> None:
            with step(console, "writing a model with random weights"):
                make_model(new, QWEN_NEXT)

        return _fill(directory or cache_directory() / "random-Qwen3-Next", write)

    def start(self, folder: str, options: Mapping[str, Any]) -> engine.DemoEngine:
        return engine.DemoEngine(folder, options, is_random_hybrid=True)

    def prompt(self, token_count: int, started: engine.DemoEngine) -> list[int]:
        if token_count < _RANDOM_TOKENS_MIN:
            raise ValueError(f"the shortest prompt has {_RANDOM_TOKENS_MIN} tokens")
        vocabulary = range(_SPECIAL_TOKENS, QWEN_NEXT["vocab_size"])
        return random.Random(0).choices(vocabulary, k=token_count)

    def answer_lines(self, requests: Sequence[engine.RequestRecord]) -> list[str]:
        answers = dict.fromkeys(" ".join(map(str, one.answer_token_ids)) for one in requests)
        heading = "The model has random weights and the prompt is random: answers are token ids."
        return [heading, *(f"Answer:   {answer}" for answer in answers)]


DemoModel: TypeAlias = ChatModel | HybridModel


def demo_model(name: str) -> DemoModel:
    """Returns the model that ``--model`` names. A model's folder wins over a built-in name."""
    is_hybrid = name == HybridModel.name and not Path(name, "config.json").exists()
    return HybridModel() if is_hybrid else ChatModel(name)


def _fill(directory: Path, write: Callable[[Path], object]) -> str:
    """Writes a model to a folder that has none. An interrupted write leaves no half model."""
    if (directory / "config.json").exists():
        return str(directory)
    try:
        directory.mkdir(parents=True, exist_ok=True)
        if any(directory.iterdir()):
            raise ConfigError(
                f"{directory} holds no model and is not empty; name another folder with --model-dir"
            )
        with tempfile.TemporaryDirectory(dir=directory) as scratch:
            new = Path(scratch, "model")
            write(new)
            for file in sorted(new.iterdir(), key=lambda file: file.name == "config.json"):
                file.rename(directory / file.name)
    except OSError as error:
        raise ConfigError(
            f"{directory} cannot be written ({error.strerror}); name another folder with "
            "--model-dir"
        ) from error
    return str(directory)

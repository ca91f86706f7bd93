# SPDX-License-Identifier: Apache-2.0
"""The command ``umbp``.

Each command is a function in its own module. A module imports large packages only when its command
runs. So ``umbp --help`` is fast and works without vLLM.

Exit status: 0 if all went well; 1 if the command found a problem, such as a failed check; 2 if the
arguments or the configuration cannot work; 3 if ``umbp check`` cannot decide; 130 after Ctrl-C.
"""

import io
import os
import platform
import sys
from collections.abc import Sequence
from typing import Annotated, Any, Final

import typer

import umbp
from umbp.cli.check import check
from umbp.cli.demo import demo
from umbp.cli.disk import disk
from umbp.cli.doctor import doctor
from umbp.cli.explain import explain
from umbp.cli.file import file
from umbp.cli.listing import backends, options
from umbp.cli.mori_setup import mori_setup
from umbp.cli.reset import reset
from umbp.cli.serve import serve
from umbp.cli.size import size
from umbp.cli.status import status
from umbp.cli.trace import trace
from umbp.errors import UmbpError
from umbp.utils.console import say
from umbp.utils.text import one_line

EXIT_USAGE: Final = 2
EXIT_INTERRUPTED: Final = 130

app: Final = typer.Typer(
    # Plain text: with rich, help would take twice as long.
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _print_version(is_wanted: bool) -> None:
    if is_wanted:
        from umbp.connector.vllm_compat import VLLM_DISTRIBUTIONS
        from umbp.doctor.host import Host

        vllm = " ".join(Host().version_of(*VLLM_DISTRIBUTIONS) or ("no vLLM",))
        say(f"umbp {umbp.__version__} (Python {platform.python_version()}, {vllm})")
        raise typer.Exit


@app.callback()
def _umbp(
    _: Annotated[
        bool,
        typer.Option(
            "--version",
            "-V",
            callback=_print_version,
            is_eager=True,
            help="Print the versions of umbp, Python and vLLM.",
        ),
    ] = False,
) -> None:
    """A vLLM KV connector that offloads KV blocks to host memory and restores them."""


for command in (
    demo,
    doctor,
    check,
    status,
    disk,
    reset,
    size,
    explain,
    trace,
    backends,
    options,
    file,
    mori_setup,
):
    app.command()(command)
app.add_typer(serve, name="serve")


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the command ``umbp``, and returns the exit status."""
    given = list(sys.argv[1:] if arguments is None else arguments) or ["--help"]
    if isinstance(sys.stdout, io.TextIOWrapper):
        # Names from the user's files must not end a command in an ASCII locale.
        sys.stdout.reconfigure(errors="backslashreplace")
    if given[0] == "help":
        given = [*given[1:], "--help"]
    try:
        return app(given, prog_name="umbp", standalone_mode=False) or 0
    except UmbpError as error:
        return _refuse(f"umbp {given[0]}", str(error))
    except (KeyboardInterrupt, typer.Abort):
        return EXIT_INTERRUPTED
    except Exception as error:
        # A mistake in the arguments. Versions of typer raise different classes, but all classes
        # have format_message.
        if not hasattr(error, "format_message"):
            raise
        return _refuse_arguments(error)
    finally:
        _flush()


def _refuse_arguments(error: Any) -> int:
    message = error.format_message().replace("Value error, ", "").rstrip(".")
    if near := getattr(error, "possibilities", None):
        message = f"{error.message.partition('. Did')[0].rstrip('.')}. Did you mean {near[0]}?"
    program = error.ctx.command_path if error.ctx else "umbp"
    see = " See" if message.endswith("?") else "; see"
    return _refuse(program, f"{message}{see} {program} --help")


def _refuse(program: str, message: str) -> int:
    say(f"{program}: {one_line(message)}", file=sys.stderr)
    return EXIT_USAGE


def _flush() -> None:
    """Flushes stdout. Ignores the error if the reader of stdout, such as ``head``, has ended."""
    try:
        sys.stdout.flush()
    except BrokenPipeError:
        # Python flushes again when it ends.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


if __name__ == "__main__":
    sys.exit(main())

# SPDX-License-Identifier: Apache-2.0
"""Writes the page of umbp's patches of vLLM from the table in the code.

python tools/patches_page.py contributing/patches.md
"""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from umbp.connector.vllm_compat.hooks import HOOKS, Hook, Need, Stake
from umbp.connector.vllm_compat.release import NEWEST, OLDEST, SUPPORTED

_HEAD: Final = f"""\
# Patches of vLLM

<!-- `make docs` generates this page with tools/patches_page.py. -->

vLLM's connector interface lacks some things that umbp needs. So umbp replaces methods of vLLM,
writes some of its fields, and finds objects on the call stack. Each release of vLLM can break such
a patch. This page shows the table in `umbp/connector/vllm_compat/hooks.py`, sorted by what is at
stake without a patch. Begin a port at the top.

vLLM loads umbp's plugin in every engine. On a release that umbp refuses, the plugin only registers
the connector's names. Otherwise it wraps methods of `EngineArgs`, `VllmConfig`, `EngineCore` and
`WorkerBase`, and a function of the chat renderer. These do their usual work without the connector.

An engine checks the table's names at its start, and refuses a vLLM that lacks one. It does not
refuse for a row that says "optional". `make next` reports every name that a new release lacks.
Both check only that a name exists. The row's test shows that the patch still works.

In the tables, "all" releases are vLLM {SUPPORTED}. Source files are below `umbp/`, and tests below
`tests/`. A row without a source file only reads or calls names that are no part of the connector
interface.
"""
_TAIL: Final = """\
## Add a patch

1. Add a row to the table, with its stake and a test that fails without the patch.
2. Replace a method with `intercept` or `intercept_class` from `vllm_compat/patching.py`. They
   refuse a name that the table lacks. The same file has the searches of the call stack.
3. Run `make docs`.

`tests/unit/connector/test_patches.py` reads all of umbp's source. It fails for a change to vLLM
that has no row, and for a row whose change is gone. A test in `tests/e2e/test_engine_restore.py`
searches a running engine for code of umbp in vLLM's modules, classes and objects.
Plain data that umbp creates itself needs no row, such as an event or a simulated configuration.

## Faults of vLLM's own cache

These give wrong tokens without umbp, too. But umbp would store the wrong KV, so that it outlives a
reset and reaches other engines. `tests/cases/test_vllm_faults.py` shows all but the fourth
and the fifth on vLLM's scheduler, without a connector. If a release fixes one, its test fails in
`make next`, and names the patch that is needless.

1. **Before 0.36, vLLM copies a block before it is filled.** A hit ends inside a block of the same
   step, and the copy runs before the forward pass. On CUDA, one form fails the assertion "Chained
   block copies". It needs recurrent state, with `--prefix-match-unit` or decode context
   parallelism. umbp makes such a hit wait one step.
2. **vLLM caches blocks that no step fills.** With `--scheduling-policy priority`, it can plan a
   chunk and preempt its request in the same step. umbp drops the hashes of those blocks.
3. **vLLM 0.31 caches a wrong state.** With asynchronous scheduling and `--prefix-match-unit`, it
   caches a prompt's last state again, after the next token has changed it. umbp refuses this
   engine.
4. **Before 0.36, a hit reads Inkling's convolution state before it is written.** One kernel writes
   and reads that state for all requests of a step. umbp makes such a hit wait one step.
   `tests/cases/test_unfilled_blocks.py` shows the wait; no kernel of Inkling has run with umbp.
5. **vLLM caches a state that the earlier pipeline stages have not written.** With a drafter and
   more than two stages, they write a step's state only when they hear which drafts were accepted,
   and never if the request has ended by then. umbp drops the hash of a state from an output's
   latest step. `tests/cases/test_unfilled_blocks.py` shows the fault in the simulator, whose stages
   follow vLLM's source; no real engine has shown it.
6. **Before 0.33, streaming input leaves KV under the hash of other tokens.** vLLM drops an output's
   last token, and puts the prompt's next piece there. 0.31 keeps the hash that covers the dropped
   token. 0.31 and 0.32 also keep the KV of accepted drafts after the output's end, and skip as many
   tokens of the piece. umbp deletes that hash, and lets vLLM compute those tokens.
7. **Streaming input goes on from a wrong recurrent state.** With asynchronous scheduling, a step
   under way has already added the dropped token to the state. With a drafter, the model runner
   forgets which state was accepted; only its source shows this. umbp preempts the prompt when its
   answer ends, so the next piece goes on from a cached state.

In `connector/vllm_compat`, `streaming.py` has the rules for the last two, and `unfilled.py` has
those for the others that umbp does not refuse.

vLLM can also hang beside any connector that loads. With asynchronous scheduling, it keeps the
blocks of its copies until a step has computed, also if that step needs them. umbp frees them.
`tests/cases/test_model_families.py` shows the hang without umbp.
umbp does not fix the hang of another connector's loads with sliding windows, which
[A second connector](second-connector.md#with-sliding-windows) describes.
`tests/property/test_soak_findings.py` shows it without umbp.

With batch invariance, vLLM 0.36 may never end a hybrid's prompt that has one token after its last
state. With a drafter that reads several tokens ahead, it may also never start a prompt whose hit
ends inside a state's block. umbp ends no restore there, but vLLM's own hits still can.
Neither hang needs a connector, and `tests/cases/test_vllm_faults.py` shows both.
"""
_NOTES: Final = {Need.LORA: ", only with LoRA", Need.OPTIONAL: ", optional"}


def patches_page() -> str:
    return "\n".join(_sections())


def _sections() -> Iterator[str]:
    serving = [hook for hook in HOOKS if hook.need is not Need.TOOL]
    yield _HEAD
    for stake in Stake:
        yield f"## At stake: {stake.name.lower()}\n"
        yield f"{stake.value}\n"
        yield from _table([hook for hook in serving if hook.stake is stake], has_asks=True)
    yield "## What only a tool patches\n"
    yield "These changes stay in the process of `umbp doctor` or `umbp demo`.\n"
    yield from _table([hook for hook in HOOKS if hook.need is Need.TOOL])
    yield _TAIL


def _table(hooks: list[Hook], *, has_asks: bool = False) -> Iterator[str]:
    columns = ["what", "in order to", "releases", "source and test"]
    columns += ["needless if vLLM had"] if has_asks else []
    yield f"| {' | '.join(columns)} |\n|{'---|' * len(columns)}"
    for hook in hooks:
        cells = [_what(hook), hook.purpose, _releases(hook), _code(f"{hook.where} {hook.test}")]
        yield f"| {' | '.join([*cells, hook.ask][: len(columns)])} |"
    yield ""


def _what(hook: Hook) -> str:
    last = hook.owner.rpartition(".")[2]
    is_class = hook.package == "vllm" and last[:1].isupper()
    owner = last if is_class else f"{hook.package}.{hook.owner}".rstrip(".")
    verbs = {
        "replaces": hook.replaces,
        "writes": hook.writes,
        "searches the stack for": hook.finds,
        "calls": hook.calls,
        "reads": hook.fields,
    }
    done = (f"{verb} {_code(names)}" for verb, names in verbs.items() if names)
    return f"**`{owner}`**: {'; '.join(done)}"


def _releases(hook: Hook) -> str:
    since = "since {}.{}".format(*hook.since) if hook.since > OLDEST else ""
    until = "up to {}.{}".format(*hook.until) if hook.until < NEWEST else ""
    return (f"{since} {until}".strip() or "all") + _NOTES.get(hook.need, "")


def _code(names: str) -> str:
    return ", ".join(f"`{name}`" for name in names.split())


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("give the file to write: python tools/patches_page.py contributing/patches.md")
    Path(sys.argv[1]).write_text(patches_page(), encoding="utf-8")

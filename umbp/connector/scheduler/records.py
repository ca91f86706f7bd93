# SPDX-License-Identifier: Apache-2.0
"""What the scheduler's side keeps of a step until vLLM has its result."""

from collections.abc import Sequence

import attrs

from umbp.connector.metadata import StepMetadata
from umbp.connector.scheduler.views import Block, Step
from umbp.fsm import RequestContext


@attrs.frozen(eq=False)
class Start:
    """A life that began while a load inside a step could still fail, with its first KV."""

    context: RequestContext
    generation: int
    blocks: Sequence[Block]
    known_tokens: int


@attrs.define(eq=False)
class StepRecord:
    """What umbp keeps of a step under way."""

    output: Step
    message: StepMetadata
    starts: Sequence[Start]

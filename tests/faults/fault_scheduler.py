# SPDX-License-Identifier: Apache-2.0
"""vLLM's scheduler for ``--scheduler-cls``. It adds the time of each step to ``$STEP_TIMES``."""

import os

from fault_load import _StepTimer
from vllm.v1.core.sched.scheduler import Scheduler


class TimedScheduler(Scheduler):
    def __init__(self, *arguments, **keywords):
        super().__init__(*arguments, **keywords)
        self._timer = _StepTimer(self)

    def update_from_output(self, *arguments, **keywords):
        with open(os.environ["STEP_TIMES"], "a") as times:
            print(self._timer.longest_s, file=times)
        self._timer.longest_s = 0.0
        return super().update_from_output(*arguments, **keywords)

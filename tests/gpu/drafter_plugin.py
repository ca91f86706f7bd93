# SPDX-License-Identifier: Apache-2.0
"""For workers of ``vllm serve``: adds ``--load-format random``, and shows the drafter's tokens."""

from family_models import fill_weights
from random_model import register_random_loader
from served_plugins import WorkerCalls

register_random_loader(fill_weights)


class DrafterCalls(WorkerCalls):
    def record_drafts(self):
        drafter, self._drafts = self.model_runner.speculator, []

        def propose(*arguments, **keywords):
            tokens = type(drafter).propose(drafter, *arguments, **keywords)
            self._drafts.append(tokens.clone())
            return tokens

        drafter.propose = propose

    def recorded_drafts(self):
        del self.model_runner.speculator.propose
        return [token for step in self._drafts for token in step.flatten().tolist()]

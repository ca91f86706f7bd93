# SPDX-License-Identifier: Apache-2.0
"""For workers of ``vllm serve``: adds ``--load-format random``, and shows the drafter's tokens."""

from family_models import fill_weights
from random_model import register_random_loader
from served_plugins import WorkerCalls, keeping_kv


def fill_sharply(model):
    """Triples Qwen3's attention scores. With flat ones, its answers repeat a few tokens."""
    fill_weights(model)
    if type(model).__name__ == "Qwen3ForCausalLM":
        for layer in model.model.layers:
            layer.self_attn.q_norm.weight.data *= 3


register_random_loader(fill_sharply)


@keeping_kv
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

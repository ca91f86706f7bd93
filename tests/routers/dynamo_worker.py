# SPDX-License-Identifier: Apache-2.0
"""``python -m dynamo.vllm``, without two parts that chats do not use."""

import runpy
import sys
from unittest import mock

if __name__ == "__main__":
    from vllm.v1.engine import utils

    # Images need torchvision, which the environments lack.
    sys.modules["dynamo.vllm.multimodal_utils.models.qwen"] = mock.MagicMock()
    # Dynamo imports this name for embeddings. vLLM has it only up to 0.31.
    vars(utils).setdefault("get_engine_zmq_addresses", None)
    runpy.run_module("dynamo.vllm", run_name="__main__")

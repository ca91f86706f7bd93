# SPDX-License-Identifier: Apache-2.0
"""The flags and variables with which ``vllm serve`` runs a tiny model on a CPU."""

from engine import BLOCK_TOKENS
from served import Row

FLAGS = {
    "block-size": BLOCK_TOKENS,
    "distributed-executor-backend": "mp",
    "dtype": "float32",
    "enforce-eager": True,
    "gpu-memory-utilization": 0.02,
    "kv-cache-memory-bytes": 8 << 20,
    "max-model-len": 1024,
    "max-num-batched-tokens": 256,
    "max-num-seqs": 4,
    "shutdown-timeout": 60,
    "skip-tokenizer-init": True,
}
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "TORCHDYNAMO_DISABLE": "1",
    "UCX_NET_DEVICES": "lo",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_CPU_SIM_MULTI_NUMA": "0",  # If it is set at all, replicas may share a NUMA node.
    "VLLM_MLA_DISABLE": "1",  # Few CPUs have a prefix cache for MLA.
}


def on_a_cpu(model, flags, *checks):
    return Row(model=model, flags=FLAGS | flags, environment=ENVIRONMENT, checks=checks)

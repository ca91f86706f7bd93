#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#
# Serves Kimi K3 on eight MI355X. This recipe has not run, and its settings come from public reports.
#
# The host needs 3 TB of memory, of which each rank gets a pool of 208 GiB. Reserve its huge pages
# as root, soon after boot (docs/hosts.md):
#   echo 851968 > /sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages
# Keep the context parallelism. With it, the ranks hold different tokens, so AMD's driver counts the
# pool only once against its limit.
#
# Proof: the last line of `umbp check http://localhost:8000` begins with "right:".
export VLLM_ROCM_USE_AITER=1 VLLM_ENGINE_READY_TIMEOUT_S=3600
vllm serve moonshotai/Kimi-K3 --host 127.0.0.1 --trust-remote-code \
  --tensor-parallel-size 8 --decode-context-parallel-size 8 \
  --gpu-memory-utilization 0.95 --reasoning-parser kimi_k3 \
  --enable-auto-tool-choice --tool-call-parser kimi_k3 \
  --enable-prompt-tokens-details --kv-transfer-config '{
  "kv_connector": "UMBPConnector",
  "kv_role": "kv_both",
  "kv_connector_extra_config": {
    "total_capacity_bytes": "1664GiB",
    "use_hugepages": true
  }
}'

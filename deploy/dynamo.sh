#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#
# Runs umbp behind Dynamo's KV router: sh dynamo.sh MODEL. It reads umbp.json of docs/quickstart.md.
# Dynamo 1.6.1 needs vLLM 0.31.
#
# Give each further worker of a host its own GPU, DYN_SYSTEM_PORT, endpoint and disk_path.
# Dynamo's flush_cache keeps umbp's KV unless the weights have changed, and clear_kv_blocks resets it.
#
# Proof: when a prefix is reused after it has left the GPU, this metric counts its tokens:
#   curl -s localhost:8081/metrics | grep umbp_restored_tokens_total
# Workers have no URL for `umbp check`, so check a `vllm serve` with the same model and flags.
# Dynamo offers the KV events, which contain the prompts, on all interfaces, so use a firewall.
export DYN_DISCOVERY_BACKEND=file
python -m dynamo.frontend --router-mode kv --http-host 127.0.0.1 &
DYN_SYSTEM_PORT=8081 python -m dynamo.vllm --model "$1" \
  --shutdown-timeout 20 --kv-transfer-config "$(cat umbp.json)" \
  --kv-events-config '{"enable_kv_cache_events": true, "publisher": "zmq",
    "endpoint": "ipc:///tmp/worker0.events"}'

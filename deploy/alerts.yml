# SPDX-License-Identifier: Apache-2.0
#
# Alerts for Prometheus: name this file under rule_files in prometheus.yml. Each description says
# what to do. Names of metrics begin with "vllm:", or with "ray_vllm_" under Ray. Prometheus before
# 3.0 may store "vllm_". The rules accept all three. `make docs` generates this file.
groups:
- name: umbp
  interval: 5s
  rules:
  - alert: UmbpTransferStalled
    expr: increase({__name__=~"(ray_)?vllm[:_]umbp_stalls_total"}[5m]) > 0
    labels:
      severity: page
    annotations:
      summary: A copy of KV hangs, and may pin GPU blocks.
      description: If the pool's server or MORI's master hangs, restart it. If the metric pinned_blocks does not fall within a few minutes, restart the engine. If the fault returns, check the GPU and its driver.
  - alert: UmbpServerSilent
    expr: increase({__name__=~"(ray_)?vllm[:_]umbp_lookup_faults_total", fault="failed"}[5m]) > 0
    for: 10m
    labels:
      severity: ticket
    annotations:
      summary: Lookups fail. The pool's server, the master or another host of the engine does not answer.
      description: Check the network, or restart that server. The engine's log names it.
  - alert: UmbpLoadsFail
    expr: sum without (outcome) (increase({__name__=~"(ray_)?vllm[:_]umbp_transfers_total", kind="load", outcome="failed"}[5m])) / sum without (outcome) (increase({__name__=~"(ray_)?vllm[:_]umbp_transfers_total", kind="load"}[5m])) > 0.04
    for: 10m
    labels:
      severity: ticket
    annotations:
      summary: Lookups find KV, but its loads keep failing.
      description: Mend any fault of the disk, the store or the network first. Otherwise the pool evicts KV between a lookup and its load, so enlarge it.
  - alert: UmbpLookupsExpire
    expr: increase({__name__=~"(ray_)?vllm[:_]umbp_lookups_total", result="expired"}[5m]) > 0
    for: 10m
    labels:
      severity: ticket
    annotations:
      summary: The pool answers too slowly.
      description: A lookup that takes longer than lookup_timeout_ms is a miss. Look for an overloaded host or server.
  - alert: UmbpQueueHeldUp
    expr: '{__name__=~"(ray_)?vllm[:_]umbp_live_requests", wait=~"adapter|lookup_limit|store"} > 0'
    for: 10m
    labels:
      severity: ticket
    annotations:
      summary: Requests keep waiting for umbp, and not for GPU memory.
      description: Read the label wait of the metric live_requests. For adapter, check the file system of the LoRA adapters. For lookup_limit, look for an overloaded host or server. For store, enlarge the pool, or turn lazy_offload off.
  - alert: UmbpDiskFault
    expr: '{__name__=~"(ray_)?vllm[:_]umbp_disk_state", state=~"stalled|failing|read_only|full|off"} > 0'
    for: 10s
    labels:
      severity: ticket
    annotations:
      summary: The disk or the store has a fault. Host memory still works.
      description: The engine's log gives the cause. Check the volume of disk_path, or the storage of store_url and the network, and the free space. Only the state off needs a restart.
  - alert: UmbpDiskDamaged
    expr: increase({__name__=~"(ray_)?vllm[:_]umbp_disk_damaged_objects_total"}[15m]) > 0
    labels:
      severity: ticket
    annotations:
      summary: The disk or the store has damaged blocks. umbp ignores them, so answers are correct.
      description: A few are normal after a crash. Otherwise check the storage, and whether another program changes files in disk_path or store_url.
  - alert: UmbpDiskUnused
    expr: '{__name__=~"(ray_)?vllm[:_]umbp_disk_state", state=~"held|opening"} > 0'
    for: 30m
    labels:
      severity: ticket
    annotations:
      summary: The disk or the store is not in use, because umbp still opens it, or another engine holds the disk.
      description: In a rolling update, this ends when the old engine exits. Otherwise give each engine, or each pool of the backend shared, its own disk_path. For a store, run `umbp doctor`.
  - alert: UmbpStoreTooSlow
    expr: '{__name__=~"(ray_)?vllm[:_]umbp_disk_state", state="too_slow"} > 0'
    for: 30m
    labels:
      severity: ticket
    annotations:
      summary: The store reads far more slowly than the GPUs prefill, so umbp does not use it.
      description: '`umbp doctor --model` measures the store, and names the rate that it needs. Take faster storage or a faster network, or remove store_url. umbp uses the store again when it is fast enough.'
  - alert: UmbpBug
    expr: increase({__name__=~"(ray_)?vllm[:_]umbp_faults_total"}[15m]) > 0
    labels:
      severity: ticket
    annotations:
      summary: umbp, a backend or vLLM broke a rule. Please report it.
      description: Answers are correct. Put the engine's log and the output of `umbp doctor` into your report.

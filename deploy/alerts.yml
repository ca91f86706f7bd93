# SPDX-License-Identifier: Apache-2.0
#
# Alerts for Prometheus: name this file under rule_files in prometheus.yml. docs/operations.md says
# what to do about each alert. Names of metrics begin with "vllm:", or with "ray_vllm_" under Ray.
# Prometheus before 3.0 may store "vllm_". The rules accept all three.
groups:
  - name: umbp
    # With a scrape every 15 s or less, a disk that stalls for 30 s then raises its alert.
    interval: 5s
    rules:
      - alert: UmbpTransferStalled
        expr: increase({__name__=~"(ray_)?vllm[:_]umbp_stalls_total"}[5m]) > 0
        labels: {severity: page}
        annotations:
          summary: A copy of KV hangs, and may pin GPU blocks.
      - alert: UmbpServerSilent
        expr: rate({__name__=~"(ray_)?vllm[:_]umbp_lookup_faults_total", fault="failed"}[5m]) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: Lookups fail. The pool's server, the master or another host of the engine does not answer.
      - alert: UmbpLoadsFail
        # A few loads fail in any full pool. One unreachable engine of twenty causes about 5 %.
        expr: |
          sum without (outcome) (rate({__name__=~"(ray_)?vllm[:_]umbp_transfers_total", kind="load", outcome="failed"}[5m]))
          / sum without (outcome) (rate({__name__=~"(ray_)?vllm[:_]umbp_transfers_total", kind="load"}[5m]))
          > 0.04
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: Lookups find KV, but its loads keep failing.
      - alert: UmbpLookupsExpire
        expr: rate({__name__=~"(ray_)?vllm[:_]umbp_lookups_total", result="expired"}[5m]) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The pool answers too slowly.
      - alert: UmbpQueueHeldUp
        expr: '{__name__=~"(ray_)?vllm[:_]umbp_live_requests", wait=~"adapter|lookup_limit|store"} > 0'
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: Requests keep waiting for umbp, and not for GPU memory.
      - alert: UmbpDiskFault
        expr: '{__name__=~"(ray_)?vllm[:_]umbp_disk_state", state=~"stalled|failing|read_only|full|off"} > 0'
        for: 10s
        labels: {severity: ticket}
        annotations:
          summary: The disk has a fault. Host memory still works.
      - alert: UmbpDiskDamaged
        expr: increase({__name__=~"(ray_)?vllm[:_]umbp_disk_damaged_objects_total"}[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: The disk has damaged blocks. umbp has removed them, so answers are correct.
      - alert: UmbpDiskUnused
        expr: '{__name__=~"(ray_)?vllm[:_]umbp_disk_state", state=~"held|opening"} > 0'
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: The engine has waited for its disk for longer than a rolling update takes.
      - alert: UmbpBug
        expr: increase({__name__=~"(ray_)?vllm[:_]umbp_faults_total"}[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: umbp, a backend or vLLM broke a rule. Please report it.

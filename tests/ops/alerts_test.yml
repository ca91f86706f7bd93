# SPDX-License-Identifier: Apache-2.0
# Input of `promtool test rules`: each alert fires when it should, and a healthy engine fires none.
# prometheus_rig.alert_cases adds the file of the rules, and the annotations of each alert.
evaluation_interval: 10s

tests:
  - name: a healthy engine
    interval: 1m
    input_series:
      - {series: 'vllm:umbp_stalls_total{reason="deadline"}', values: 3x60}
      - {series: 'vllm:umbp_lookup_faults_total{fault="failed"}', values: 2x60}
      - {series: 'vllm:umbp_lookups_total{result="hit"}', values: 0+100x60}
      - {series: 'vllm:umbp_lookups_total{result="expired"}', values: 7x60}
      - {series: 'vllm:umbp_transfers_total{kind="load",outcome="settled"}', values: 0+100x60}
      - {series: 'vllm:umbp_transfers_total{kind="load",outcome="failed"}', values: 0+1x60}
      - {series: 'vllm:umbp_transfers_total{kind="store",outcome="failed"}', values: 0+100x60}
      - {series: 'vllm:umbp_faults_total{fault="event_refused"}', values: 1x60}
      - {series: 'vllm:umbp_disk_damaged_objects_total', values: 5x60}
      - {series: 'vllm:umbp_disk_state{state="ok"}', values: 1x30 0x30}
      - {series: 'vllm:umbp_disk_state{state="slow"}', values: 0x30 1x30}
      - {series: 'vllm:umbp_disk_state{state="off"}', values: 0x60}
      - {series: 'vllm:umbp_disk_state{state="held"}', values: 0x60}
    alert_rule_test:
      - {eval_time: 60m, alertname: UmbpDiskFault, exp_alerts: []}
      - {eval_time: 60m, alertname: UmbpDiskUnused, exp_alerts: []}
      - {eval_time: 60m, alertname: UmbpDiskDamaged, exp_alerts: []}
      - {eval_time: 60m, alertname: UmbpTransferStalled, exp_alerts: []}
      - {eval_time: 60m, alertname: UmbpServerSilent, exp_alerts: []}
      - {eval_time: 60m, alertname: UmbpLoadsFail, exp_alerts: []}
      - {eval_time: 60m, alertname: UmbpLookupsExpire, exp_alerts: []}
      - {eval_time: 60m, alertname: UmbpBug, exp_alerts: []}

  - name: one load finds that the disk is damaged
    interval: 1m
    input_series:
      - {series: 'vllm:umbp_disk_damaged_objects_total', values: 0x9 630x20}
    alert_rule_test:
      - eval_time: 11m
        alertname: UmbpDiskDamaged
        exp_alerts:
          - exp_labels: {severity: ticket}
      - {eval_time: 30m, alertname: UmbpDiskDamaged, exp_alerts: []}

  - name: one transfer hangs
    interval: 1m
    input_series:
      - {series: 'vllm:umbp_stalls_total{reason="deadline"}', values: 0x9 1x20}
    alert_rule_test:
      - eval_time: 11m
        alertname: UmbpTransferStalled
        exp_alerts:
          - exp_labels: {severity: page, reason: deadline}
      - {eval_time: 20m, alertname: UmbpTransferStalled, exp_alerts: []}

  - name: the server is silent, and the metrics have the names that Ray gives them
    interval: 1m
    input_series:
      - {series: 'ray_vllm_umbp_lookup_faults_total{fault="failed"}', values: 0x9 0+5x20}
    alert_rule_test:
      - {eval_time: 15m, alertname: UmbpServerSilent, exp_alerts: []}
      - eval_time: 25m
        alertname: UmbpServerSilent
        exp_alerts:
          - exp_labels: {severity: ticket, fault: failed}

  - name: loads fail for three minutes on one engine, and keep failing on another; a third is idle
    interval: 1m
    input_series:
      - {series: 'vllm:umbp_transfers_total{instance="a",kind="load",outcome="settled"}', values: 0x3 100+100x30}
      - {series: 'vllm:umbp_transfers_total{instance="a",kind="load",outcome="failed"}', values: 0+100x3 300x30}
      - {series: 'vllm_umbp_transfers_total{instance="b",kind="load",outcome="settled"}', values: 0+90x30}
      - {series: 'vllm_umbp_transfers_total{instance="b",kind="load",outcome="failed"}', values: 0+10x30}
      - {series: 'vllm:umbp_transfers_total{instance="c",kind="load",outcome="settled"}', values: 5x30}
      - {series: 'vllm:umbp_transfers_total{instance="c",kind="load",outcome="failed"}', values: 5x30}
    alert_rule_test:
      - {eval_time: 9m, alertname: UmbpLoadsFail, exp_alerts: []}
      - eval_time: 12m
        alertname: UmbpLoadsFail
        exp_alerts:
          - exp_labels: {severity: ticket, instance: b, kind: load}

  - name: lookups expire
    interval: 1m
    input_series:
      - {series: 'vllm:umbp_lookups_total{result="expired"}', values: 0+1x30}
    alert_rule_test:
      - {eval_time: 5m, alertname: UmbpLookupsExpire, exp_alerts: []}
      - eval_time: 20m
        alertname: UmbpLookupsExpire
        exp_alerts:
          - exp_labels: {severity: ticket, result: expired}

  - name: requests wait for stores, and others for room
    interval: 1m
    input_series:
      - {series: 'vllm:umbp_live_requests{wait="store"}', values: 1x30}
      - {series: 'vllm:umbp_live_requests{wait="room"}', values: 1x30}
    alert_rule_test:
      - {eval_time: 5m, alertname: UmbpQueueHeldUp, exp_alerts: []}
      - eval_time: 20m
        alertname: UmbpQueueHeldUp
        exp_alerts:
          - exp_labels: {severity: ticket, wait: store}

  - name: the disk of one rank stalls, and only one scrape sees it
    interval: 15s
    input_series:
      - {series: 'vllm:umbp_disk_state{rank="0",state="stalled"}', values: 0x9}
      - {series: 'vllm:umbp_disk_state{rank="1",state="stalled"}', values: 0 0 1 0x6}
    alert_rule_test:
      - {eval_time: 35s, alertname: UmbpDiskFault, exp_alerts: []}
      - eval_time: 40s
        alertname: UmbpDiskFault
        exp_alerts:
          - exp_labels: {severity: ticket, rank: "1", state: stalled}
      - {eval_time: 50s, alertname: UmbpDiskFault, exp_alerts: []}

  - name: one engine waits for a rolling update, and one for ever
    interval: 1m
    input_series:
      - {series: 'vllm:umbp_disk_state{instance="a",state="held"}', values: 1x20 0x20}
      - {series: 'vllm:umbp_disk_state{instance="b",state="held"}', values: 1x40}
    alert_rule_test:
      - {eval_time: 20m, alertname: UmbpDiskFault, exp_alerts: []}
      - {eval_time: 20m, alertname: UmbpDiskUnused, exp_alerts: []}
      - eval_time: 35m
        alertname: UmbpDiskUnused
        exp_alerts:
          - exp_labels: {severity: ticket, instance: b, state: held}

  - name: one store is too slow for a while, and one for ever
    interval: 1m
    input_series:
      - {series: 'vllm:umbp_disk_state{instance="a",state="too_slow"}', values: 1x20 0x20}
      - {series: 'vllm:umbp_disk_state{instance="b",state="too_slow"}', values: 1x40}
    alert_rule_test:
      - {eval_time: 20m, alertname: UmbpDiskFault, exp_alerts: []}
      - {eval_time: 20m, alertname: UmbpStoreTooSlow, exp_alerts: []}
      - eval_time: 35m
        alertname: UmbpStoreTooSlow
        exp_alerts:
          - exp_labels: {severity: ticket, instance: b, state: too_slow}

  - name: engine 1 takes over the report on a shared disk, which fills; then the server is gone
    interval: 1m
    input_series:
      - {series: 'vllm:umbp_disk_state{engine="0",state="ok"}', values: 1x4 0x55}
      - {series: 'vllm:umbp_disk_state{engine="0",state="full"}', values: 0x60}
      - {series: 'vllm:umbp_disk_state{engine="0",state="held"}', values: 0x60}
      - {series: 'vllm:umbp_disk_state{engine="1",state="ok"}', values: _x5 1x4 0x50}
      - {series: 'vllm:umbp_disk_state{engine="1",state="full"}', values: _x5 0x4 1x9 0x40}
      - {series: 'vllm:umbp_lookup_faults_total{engine="0",fault="failed"}', values: 0x60}
      - {series: 'vllm:umbp_lookup_faults_total{engine="1",fault="failed"}', values: 0x19 0+5x40}
    alert_rule_test:
      - {eval_time: 8m, alertname: UmbpDiskFault, exp_alerts: []}
      - eval_time: 15m
        alertname: UmbpDiskFault
        exp_alerts:
          - exp_labels: {severity: ticket, engine: "1", state: full}
      - {eval_time: 55m, alertname: UmbpDiskFault, exp_alerts: []}
      - {eval_time: 55m, alertname: UmbpDiskUnused, exp_alerts: []}
      - eval_time: 35m
        alertname: UmbpServerSilent
        exp_alerts:
          - exp_labels: {severity: ticket, engine: "1", fault: failed}

  - name: umbp has a bug
    interval: 1m
    input_series:
      - {series: 'vllm:umbp_faults_total{fault="event_refused"}', values: 0x9 1x20}
    alert_rule_test:
      - eval_time: 15m
        alertname: UmbpBug
        exp_alerts:
          - exp_labels: {severity: ticket, fault: event_refused}

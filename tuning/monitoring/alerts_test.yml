# Run by `promtool test rules`.
rule_files: [alerts.yml]
tests:
  - name: every alert can fire
    interval: 1m
    input_series:
      - {series: 'up{job="queen"}', values: 0x30}
      - {series: 'queen_degraded', values: 1x30}
      - {series: 'queen_leader', values: 0x30}
      - {series: 'queen_leader_changes_total', values: 0+1x30}
      - {series: 'queen_clock_offset_seconds', values: -60x30}
      - {series: 'queen_durable_spooled', values: 5x30}
      - {series: 'queen_disk_free_bytes', values: 5x30}
      - {series: 'queen_disk_size_bytes', values: 100x30}
      - {series: 'queen_database_size_bytes', values: 60000000000x30}
      - {series: 'queen_departed_spooled', values: 5x30}
      - {series: 'queen_http_responses_total{status="503"}', values: 0+9x30}
      - {series: 'queen_http_request_duration_seconds_bucket{le="1.0"}', values: 0x30}
      - {series: 'queen_http_request_duration_seconds_bucket{le="+Inf"}', values: 0+60x30}
      - {series: 'queen_engine_commit_duration_seconds_bucket{le="1.0"}', values: 0x30}
      - {series: 'queen_engine_commit_duration_seconds_bucket{le="+Inf"}', values: 0+60x30}
      - {series: 'queen_database_oldest_transaction_seconds', values: 0+60x30}
      - {series: 'queen_queue_oldest_age_seconds', values: 0+60x30}
      - {series: 'queen_queue_lag', values: 200000x30}
      - {series: 'queen_queue_dead_letters', values: 1x30}
      - {series: 'queen_queue_stuck_groups', values: 1x30}
      - {series: 'queen_queue_fill_ratio', values: 0.95x30}
      - {series: 'queen_paused', values: 1x30}
      - {series: 'queen_timer_lag_seconds', values: 60x30}
      - {series: 'queen_ephemeral_bytes', values: 95x30}
      - {series: 'queen_ephemeral_overhead_bytes', values: 7000000x30}
      - {series: 'queen_ephemeral_limit_bytes', values: 100x30}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: "{}", value: 22}]

  - name: an idle broker raises no alert
    interval: 1m
    input_series:
      - {series: 'up{job="queen"}', values: 1x30}
      - {series: 'queen_degraded', values: 0x30}
      - {series: 'queen_leader', values: 1x30}
      - {series: 'queen_leader_changes_total', values: 0x30}
      - {series: 'queen_clock_offset_seconds', values: 0.02x30}
      - {series: 'queen_durable_spooled', values: 0x30}
      - {series: 'queen_disk_free_bytes', values: 50x30}
      - {series: 'queen_disk_size_bytes', values: 100x30}
      - {series: 'queen_database_size_bytes', values: 9000000x30}
      - {series: 'queen_departed_spooled', values: 0x30}
      - {series: 'queen_http_responses_total{status="503"}', values: 0x30}
      - {series: 'queen_http_request_duration_seconds_bucket{le="1.0"}', values: 0x30}
      - {series: 'queen_http_request_duration_seconds_bucket{le="+Inf"}', values: 0x30}
      - {series: 'queen_engine_commit_duration_seconds_bucket{le="1.0"}', values: 0x30}
      - {series: 'queen_engine_commit_duration_seconds_bucket{le="+Inf"}', values: 0x30}
      - {series: 'queen_database_oldest_transaction_seconds', values: 0x30}
      - {series: 'queen_queue_oldest_age_seconds', values: 0x30}
      - {series: 'queen_queue_lag', values: 0x30}
      - {series: 'queen_queue_dead_letters', values: 0x30}
      - {series: 'queen_queue_stuck_groups', values: 0x30}
      - {series: 'queen_queue_fill_ratio', values: 0x30}
      - {series: 'queen_paused', values: 0x30}
      - {series: 'queen_timer_lag_seconds', values: 0x30}
      - {series: 'queen_ephemeral_bytes', values: 0x30}
      - {series: 'queen_ephemeral_overhead_bytes', values: 5000x30}
      - {series: 'queen_ephemeral_limit_bytes', values: 100x30}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 20m
        exp_samples: []

  - name: a short pause or burst raises no alert, and a long pause raises one for the cluster
    interval: 1m
    input_series:
      - {series: 'queen_paused{instance="a",switch="pops"}', values: 1x10 0x20}
      - {series: 'queen_paused{instance="a",switch="pushes"}', values: 1x30}
      - {series: 'queen_paused{instance="b",switch="pushes"}', values: 1x30}
      - {series: 'queen_queue_fill_ratio', values: 0x18 1 1 0x10}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - {labels: 'ALERTS{alertname="QueenPaused",alertstate="firing",severity="warning",switch="pushes"}', value: 1}

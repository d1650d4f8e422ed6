# Run by `promtool test rules`.
rule_files: [alerts.yml]
evaluation_interval: 5s
tests:
  - name: every alert can fire
    interval: 1m
    input_series:
      - {series: 'up{job="queen"}', values: 0x30}
      - {series: 'queen_degraded', values: 1x30}
      - {series: 'queen_peer_unreachable', values: 1x30}
      - {series: 'queen_thread_stalled', values: 1x30}
      - {series: 'queen_unpinned_threads', values: 1x30}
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
      - {series: 'queen_dedup_cache_misses_total', values: 0+60x30}
      - {series: 'queen_database_oldest_transaction_seconds', values: 0+60x30}
      - {series: 'queen_queue_oldest_age_seconds', values: 0+60x30}
      - {series: 'queen_queue_lag', values: 200000x30}
      - {series: 'queen_queue_dead_letters', values: 1x30}
      - {series: 'queen_queue_stuck_groups', values: 1x30}
      - {series: 'queen_queue_blocked_groups', values: 1x30}
      - {series: 'queen_queue_samples_missing', values: 1x30}
      - {series: 'queen_queue_fill_ratio', values: 0.95x30}
      - {series: 'queen_queue_recent_drops', values: 186x30}
      - {series: 'queen_paused', values: 1x30}
      - {series: 'queen_timer_lag_seconds', values: 60x30}
      - {series: 'queen_budget_fill_ratio', values: 0.95x30}
      - {series: 'queen_service_problems{kind="no_workers"}', values: 1x30}
      - {series: 'queen_service_problems{kind="failing_service"}', values: 1x30}
      - {series: 'queen_service_problems{kind="service_timeouts"}', values: 1x30}
      - {series: 'queen_service_problems{kind="overloaded_service"}', values: 1x30}
      - {series: 'queen_topic_lost_total', values: 0+60x30}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: "{}", value: 33}]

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
      - {series: 'queen_http_responses_total{status="501"}', values: 0+9x30}
      - {series: 'queen_http_responses_total{status="505"}', values: 0+9x30}
      - {series: 'queen_http_request_duration_seconds_bucket{le="1.0"}', values: 0x30}
      - {series: 'queen_http_request_duration_seconds_bucket{le="+Inf"}', values: 0x30}
      - {series: 'queen_engine_commit_duration_seconds_bucket{le="1.0"}', values: 0x30}
      - {series: 'queen_engine_commit_duration_seconds_bucket{le="+Inf"}', values: 0x30}
      - {series: 'queen_dedup_cache_misses_total', values: 0x30}
      - {series: 'queen_database_oldest_transaction_seconds', values: 0x30}
      - {series: 'queen_queue_oldest_age_seconds', values: 0x30}
      - {series: 'queen_queue_lag', values: 0x30}
      - {series: 'queen_queue_dead_letters', values: 0x30}
      - {series: 'queen_queue_stuck_groups', values: 0x30}
      - {series: 'queen_queue_blocked_groups', values: 0x30}
      - {series: 'queen_queue_samples_missing', values: 0x30}
      - {series: 'queen_queue_fill_ratio', values: 0x30}
      - {series: 'queen_queue_recent_drops', values: 0x30}
      - {series: 'queen_paused', values: 0x30}
      - {series: 'queen_timer_lag_seconds', values: 0x30}
      - {series: 'queen_budget_fill_ratio', values: 0.01x30}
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

  - name: a stuck group pages until its outage ends, and a short outage never does
    interval: 30s
    input_series:
      # A dead letter clears the gauge in minutes 10 and 20, and the outage ends in minute 30.
      - {series: 'queen_queue_stuck_groups{queue="failing"}', values: 0x1 1x17 0x1 1x17 0x1 1x17 0x20}
      - {series: 'queen_queue_stuck_groups{queue="two minutes"}', values: 0x13 1x3 0x62}
      - {series: 'queen_queue_stuck_groups{queue="four minutes"}', values: 0x13 1x7 0x58}
      - {series: 'queen_queue_stuck_groups{queue="repeated"}', values: 1x7 0x1 1x7 0x1 1x7 0x1 1x3 0 1x3 0 1x3 0x36}
      # After a page has resolved, the next outage must last five minutes again.
      - {series: 'queen_queue_stuck_groups{queue="recovered"}', values: 1x11 0x7 1x7 0x52}
    promql_expr_test:
      # The minutes in which each queue has paged, from 12 evaluations per minute.
      - expr: round(sum by (queue) (count_over_time(ALERTS{alertstate="firing"}[40m])) / 12)
        eval_time: 40m
        exp_samples:
          # From minute 6 to minute 33.
          - {labels: '{queue="failing"}', value: 27}
          # From minute 5 to minute 9.
          - {labels: '{queue="recovered"}', value: 4}

  - name: a broken link names both brokers, and a peer that is soon evicted raises no alert
    interval: 5s
    input_series:
      - {series: 'queen_peer_unreachable{instance="a",peer="b"}', values: 1x12}
      - {series: 'queen_peer_unreachable{instance="a",peer="c"}', values: _x10 1x2 stale}
    alert_rule_test:
      - alertname: QueenPeerUnreachable
        eval_time: 1m
        exp_alerts:
          - exp_labels: {instance: a, peer: b, severity: critical}
            exp_annotations:
              summary: a cannot reach the broker b.
              description: Check the network between them, and the peer's QUEEN_ADVERTISE_ADDR.

  - name: one burst of drops fires and resolves, and the drops of a feed do not
    interval: 5s
    input_series:
      - {series: 'queen_queue_recent_drops{queue="add"}', values: 0x11 186x11 0x20}
      - {series: 'queen_queue_recent_drops{queue="prices"}', values: 0x44}
      - {series: 'queen_queue_dropped_total{queue="prices"}', values: 0+500x44}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 55s, exp_samples: []}
      - expr: ALERTS
        eval_time: 60s
        exp_samples:
          - {labels: 'ALERTS{alertname="QueenQueueDropsMessages",alertstate="firing",queue="add",severity="warning"}', value: 1}
      - {expr: ALERTS, eval_time: 3m, exp_samples: []}

  - name: problems of services and topics fire at the next scrape and resolve, and application errors do not
    interval: 5s
    input_series:
      - {series: 'queen_service_problems{service="a",kind="no_workers",severity="critical"}', values: _x12 1x5 stale}
      - {series: 'queen_service_problems{service="b",kind="failing_service",severity="critical"}', values: _x12 1x5 stale}
      - {series: 'queen_service_problems{service="c",kind="service_timeouts",severity="warning"}', values: _x12 1x5 stale}
      - {series: 'queen_service_problems{service="*",kind="overloaded_service",severity="warning"}', values: _x12 2x5 stale}
      - {series: 'queen_topic_lost_total{topic="slow"}', values: 0x11 2000x30}
      - {series: 'queen_topic_lost_total{topic="recovered"}', values: 7x40}
      - {series: 'queen_service_calls_total{service="d",outcome="application_error"}', values: 0+100x120}
      - {series: 'queen_http_responses_total{route="/api/v1/ephemeral/request",status="502"}', values: 0+100x120}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 55s, exp_samples: []}
      - expr: ALERTS
        eval_time: 60s
        exp_samples:
          - {labels: 'ALERTS{alertname="QueenServiceHasNoWorkers",alertstate="firing",service="a",severity="critical"}', value: 1}
          - {labels: 'ALERTS{alertname="QueenServiceFailing",alertstate="firing",service="b",severity="critical"}', value: 1}
          - {labels: 'ALERTS{alertname="QueenServiceTimeouts",alertstate="firing",service="c",severity="warning"}', value: 1}
          - {labels: 'ALERTS{alertname="QueenServiceOverloaded",alertstate="firing",service="*",severity="warning"}', value: 1}
          - {labels: 'ALERTS{alertname="QueenTopicLosesMessages",alertstate="firing",topic="slow",severity="warning"}', value: 1}
      - {expr: ALERTS, eval_time: 8m, exp_samples: []}

# Prometheus alert rules for one cluster per job. See docs/operations/monitoring.md.
groups:
  # The broker applies the thresholds for services and sets `severity`, so these need no `for`.
  # Scrape every 5 s to get them within 30 s.
  - name: queen-services-and-topics
    interval: 1s
    rules:
      - alert: QueenServiceHasNoWorkers
        expr: max by (job, tenant, service, severity) (queen_service_problems{kind="no_workers"}) > 0
        annotations:
          summary: "{{ $labels.service }} is called, but has no workers."
          description: "Start its workers, or correct the name that the callers use."

      - alert: QueenServiceFailing
        expr: max by (job, tenant, service, severity) (queen_service_problems{kind="failing_service"}) > 0
        annotations:
          summary: "The handlers of {{ $labels.service }} throw errors or never succeed, or its workers disconnect during calls or are avoided."
          description: "`queen services` with its name shows the last error and which workers fail. Read their logs, and restart or roll them back."

      - alert: QueenServiceTimeouts
        expr: max by (job, tenant, service, severity) (queen_service_problems{kind="service_timeouts"}) > 0
        annotations:
          summary: "The handlers of {{ $labels.service }} hang, or are too slow for the callers' timeout."
          description: "`queen services` with its name shows which workers are slow. Check what they wait for, lower their concurrency to what they can really run at once, or raise the timeout."

      - alert: QueenServiceOverloaded
        expr: max by (job, tenant, service, severity) (queen_service_problems{kind="overloaded_service"}) > 0
        annotations:
          summary: "Calls to {{ $labels.service }} arrive faster than its workers finish them."
          description: "Add workers or slots, or make fewer calls."

      - alert: QueenTopicLosesMessages
        expr: sum by (job, tenant, topic) (increase(queen_topic_lost_total[1m])) >= 10
        labels: {severity: warning}
        annotations:
          summary: "A subscriber of {{ $labels.topic }} is too slow, and misses messages."
          description: "Make it faster, or publish less. For bursts, raise the topic's maxLength, maxBytes or TTL."

  - name: queen
    rules:
      - alert: QueenDown
        expr: up{job="queen"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not respond to scrapes."

      - alert: QueenDegraded
        expr: queen_degraded == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is degraded; /health or its log gives the reason."

      - alert: QueenPeerUnreachable
        expr: queen_peer_unreachable == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach the broker {{ $labels.peer }}."
          description: "Check the network between them, and the peer's QUEEN_ADVERTISE_ADDR."

      - alert: QueenThreadsUnpinned
        expr: queen_unpinned_threads > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot pin some of its threads to their CPUs."
          description: "Extend the cpuset of its cgroup, or restart it with another QUEEN_PIN."

      - alert: QueenThreadStalled
        expr: queen_thread_stalled == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.thread }} thread of {{ $labels.instance }} has stalled; check the disk and the CPU, or restart the broker."

      - alert: QueenNoLeader
        expr: max by (job, log_group) (queen_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No broker leads log group {{ $labels.log_group }}."

      - alert: QueenLeaderUnstable
        expr: max by (job) (increase(queen_leader_changes_total[15m]) / count without (log_group) (queen_leader)) > 3
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Leadership changes often; check the connection to PostgreSQL."

      - alert: QueenClockOffset
        expr: abs(queen_clock_offset_seconds) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.clock }} clock differs from that of {{ $labels.instance }}; see Clocks in docs/operations/runbook.md."

      - alert: QueenSpoolNotDraining
        expr: queen_durable_spooled > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has acknowledged messages that exist only on its disk."

      - alert: QueenDepartedSpool
        expr: max by (job) (queen_departed_spooled) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "A former broker has acknowledged messages on its disk; see /api/v1/cluster."

      - alert: QueenDiskSpaceLow
        expr: queen_disk_free_bytes / queen_disk_size_bytes < 0.1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.directory }} disk of {{ $labels.instance }} has less than 10% free space."

      # Set this well below the size of the database's disk, which also holds the WAL.
      - alert: QueenDatabaseLarge
        expr: max by (job) (queen_database_size_bytes) > 50 * 1024 * 1024 * 1024
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The database is larger than 50 GiB; check its free disk space, retention and pending messages."

      # A call that gets 502 or 504 has failed in its service, perhaps with an application error.
      # Any client can cause 501 and 505, with an unknown method or HTTP version.
      - alert: QueenServerErrors
        expr: sum by (job, instance) (rate(queen_http_responses_total{status=~"5..", status!~"501|505"}[5m])
          unless queen_http_responses_total{route="/api/v1/ephemeral/request", status=~"502|504"})
          / sum by (job, instance) (rate(queen_http_responses_total[5m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "More than 1% of the responses of {{ $labels.instance }} are server errors."

      - alert: QueenSlowRequests
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(queen_http_request_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 request latency of {{ $labels.instance }} is above 500 ms."

      - alert: QueenSlowCommits
        expr: histogram_quantile(0.99, rate(queen_engine_commit_duration_seconds_bucket[5m])) > 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 commit latency is above 200 ms; check the database's disk and standbys."

      - alert: QueenDedupCacheFull
        expr: rate(queen_dedup_cache_misses_total[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The dedup cache of {{ $labels.instance }} is full, which slows pushes; lower dedupWindowSeconds or raise QUEEN_DEDUP_CACHE_BYTES."

      - alert: QueenLongTransaction
        expr: max by (job) (queen_database_oldest_transaction_seconds) > 30
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "An open transaction holds back VACUUM and slows consumers; see pg_stat_activity."

      - alert: QueenConsumerLag
        expr: queen_queue_oldest_age_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A consumer group of {{ $labels.queue }} is more than 5 minutes behind."

      - alert: QueenLargeBacklog
        expr: queen_queue_lag > 100000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.queue }} has more than 100,000 pending messages."

      # The gauge is 0 for a minute after each dead letter, so an alert that is firing continues for up to three minutes.
      # `keep_firing_for` does the same, but needs Prometheus 2.42.
      - alert: QueenGroupStuck
        expr: |
          queen_queue_stuck_groups > 0
          or (
            max_over_time(queen_queue_stuck_groups[3m]) > 0
            and ignoring (alertname, alertstate, severity) ALERTS{alertname="QueenGroupStuck", alertstate="firing"}
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "A consumer group of {{ $labels.queue }} completes few or no jobs; `queen group show` and the dashboard show the blocking message."

      - alert: QueenPartitionBlocked
        expr: queen_queue_blocked_groups > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A message blocks a partition of {{ $labels.queue }}; `queen group show` names both."

      - alert: QueenQueueSamplesMissing
        expr: queen_queue_samples_missing > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no figures for some durable queues, so their alerts cannot fire; see `queen status`."

      - alert: QueenQueueFull
        expr: queen_queue_fill_ratio >= 0.9
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.queue }} is at least 90% full and rejects pushes at its limit; add consumers or raise the limit."

      # The broker applies the threshold and leaves out feeds, so this needs no `for`.
      - alert: QueenQueueDropsMessages
        expr: queen_queue_recent_drops > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.queue }} drops messages although it has consumers; see Messages are dropped in docs/operations/runbook.md."

      - alert: QueenPaused
        expr: max by (job, switch) (queen_paused) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The pause switch {{ $labels.switch }} has been set for 15 minutes; `queen resume` clears it."

      - alert: QueenDeadLetters
        expr: queen_queue_dead_letters > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.queue }} has dead letters to replay or delete."

      - alert: QueenTimersLate
        expr: queen_timer_lag_seconds > 10
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Timers are more than 10 s late; check the pause switches and commit latency."

      - alert: QueenBudgetFull
        expr: queen_budget_fill_ratio >= 0.9
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is at its limit on {{ $labels.budget }}, which fails unrelated requests. `queen status` names the remedy."

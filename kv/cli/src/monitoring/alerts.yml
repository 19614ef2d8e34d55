# Alert rules for Skerry. They expect one Prometheus job for each cluster.
# Critical: clients fail now. Warning: they will, unless an operator acts within hours.
groups:
  - name: skerry
    rules:
      - alert: SkerryNoScheduler
        expr: |-
          max by (job) (max_over_time(skerry_scheduler_leads[1d]))
            unless on (job) skerry_scheduler_leads == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: No scheduler of {{ $labels.job }} leads, so no transaction can begin.
          runbook: skerry monitoring explain SkerryNoScheduler

      - alert: SkerryRegionsUnavailable
        expr: skerry_scheduler_faulty_regions{fault="no-leader"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: '{{ $value }} regions have no leader, so their keys can be neither read nor written.'
          runbook: skerry monitoring explain SkerryRegionsUnavailable

      - alert: SkerryDiskFull
        expr: skerry_disk_space_state >= 2
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The disk of {{ $labels.instance }} is full, so its replicas take no new data.
          runbook: skerry monitoring explain SkerryDiskFull

      - alert: SkerryDiskHangs
        expr: skerry_disk_stall_microseconds > 5e6
        labels: { severity: critical }
        annotations:
          summary: The disk of {{ $labels.instance }} completes no writes.
          runbook: skerry monitoring explain SkerryDiskHangs

      - alert: SkerryUnhealthy
        expr: skerry_scheduler_health_check == 2
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The cluster is not healthy, by the check of {{ $labels.check }}.
          runbook: skerry monitoring explain SkerryUnhealthy

      - alert: SkerryHealthWarning
        expr: skerry_scheduler_health_check == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The health check of {{ $labels.check }} has a warning.
          runbook: skerry monitoring explain SkerryHealthWarning

      - alert: SkerryStoreDown
        expr: skerry_scheduler_store_heartbeat_age_seconds > 20
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: >-
            Store {{ $labels.store }} at {{ $labels.address }} has sent no heartbeat
            for {{ $value | humanizeDuration }}.
          runbook: skerry monitoring explain SkerryStoreDown

      - alert: SkerrySchedulerDown
        expr: skerry_scheduler_member_up == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: Scheduler {{ $labels.member }} is not responding to its leader.
          runbook: skerry monitoring explain SkerrySchedulerDown

      - alert: SkerryStoreCutOff
        expr: skerry_scheduler_connected == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The store at {{ $labels.instance }} runs, but reaches no scheduler.
          runbook: skerry monitoring explain SkerryStoreCutOff

      - alert: SkerryReplicasMissing
        expr: max by (job) (skerry_scheduler_faulty_regions{fault=~"miss-peer|down-peer|at-risk"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} regions have fewer working replicas than they should.'
          runbook: skerry monitoring explain SkerryReplicasMissing

      - alert: SkerryDiskLow
        expr: skerry_disk_space_state == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The disk of {{ $labels.instance }} will soon refuse writes.
          runbook: skerry monitoring explain SkerryDiskLow

      - alert: SkerryDiskSlow
        expr: |-
          rate(skerry_raft_log_sync_seconds_sum[5m]) / rate(skerry_raft_log_sync_seconds_count[5m]) > 0.1
            and increase(skerry_raft_log_sync_seconds_count[5m]) >= 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A sync takes {{ $value | humanizeDuration }} on the disk of {{ $labels.instance }}.
          runbook: skerry monitoring explain SkerryDiskSlow

      - alert: SkerryRequestsSlow
        expr: |-
          histogram_quantile(0.99, sum by (job, access, le) (rate(skerry_request_seconds_bucket[5m]))) > 1
            and sum by (job, access) (increase(skerry_request_seconds_count[5m])) >= 5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: One {{ $labels.access }} in a hundred takes {{ $value | humanizeDuration }} or longer.
          runbook: skerry monitoring explain SkerryRequestsSlow

      - alert: SkerryRestartsOften
        expr: |-
          changes(process_start_time_seconds[30m]) >= 3
            and on (job, instance) max_over_time(skerry_build_info[30m])
        labels: { severity: warning }
        annotations:
          summary: The process at {{ $labels.instance }} has restarted {{ $value }} times in half an hour.
          runbook: skerry monitoring explain SkerryRestartsOften

      - alert: SkerryFilesRunOut
        expr: process_open_fds / process_max_fds > 0.8 and on (job, instance) skerry_build_info
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The process at {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its files.
          runbook: skerry monitoring explain SkerryFilesRunOut

      - alert: SkerryGcBehind
        expr: skerry_scheduler_gc_lag_seconds > 86400 + (skerry_scheduler_gc_life_time_seconds > 0)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Old versions of the last {{ $value | humanizeDuration }} are not collected.
          runbook: skerry monitoring explain SkerryGcBehind

      - alert: SkerryBackupBehind
        expr: skerry_scheduler_backup_lag_seconds > 60
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The backup's {{ $labels.copy }} lacks the changes of the last {{ $value | humanizeDuration }}.
          runbook: skerry monitoring explain SkerryBackupBehind

# Alerts for what is Kijabi's own; docs/guides/monitoring.md says what to do about each.
# They expect the job names of prometheus.yaml, which are those of kube-prometheus.
groups:
  - name: kijabi
    rules:
      - alert: KijabiQuorumLost
        expr: absent(kijabi_store_has_leader == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No reachable master knows a leader of the store, so nothing can be changed.
      - alert: KijabiQuorumAtRisk
        expr: 0 < sum(kijabi_store_has_leader) < max(kijabi_store_voters)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Only {{ $value }} of the store's members are reachable and know a leader.
      - alert: KijabiMachineUnreachable
        expr: max by (job, instance) (up{job=~"apiserver|kubelet"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.job }} at {{ $labels.instance }} cannot be scraped.
      - alert: KijabiStoreQuota
        expr: kijabi_store_size_bytes / (kijabi_store_quota_bytes > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The store at {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota.
      - alert: KijabiStoreQuota
        expr: kijabi_store_size_bytes / (kijabi_store_quota_bytes > 0) > 0.95
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The store at {{ $labels.instance }} is about to refuse writes, or does already.
      - alert: KijabiStoreDamaged
        expr: kijabi_store_damaged == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The store's data at {{ $labels.instance }} is damaged, and not yet repaired.
      - alert: KijabiStoreDiskStalled
        expr: max_over_time(kijabi_store_disk_stalled[5m]) == 1
        labels: {severity: warning}
        annotations:
          summary: The store's disk at {{ $labels.instance }} has hung or failed reads in the last 5 minutes.
      - alert: KijabiStoreInvariantViolated
        expr: invariant_violations_total > 0
        labels: {severity: critical}
        annotations:
          summary: The store at {{ $labels.instance }} has violated an invariant, and may have answered wrongly.
      - alert: KijabiBackupFailing
        expr: increase(kijabi_backup_failures_total[15m]) > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: Scheduled backups keep failing at {{ $labels.instance }}.
      # Two periods of the default --backup-every, and an hour.
      - alert: KijabiBackupOld
        expr: time() - max(kijabi_backup_last_success_timestamp_seconds) > 25 * 3600
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: There is no scheduled backup from the last 25 hours.
      # Certificates are renewed 30 days before their end.
      - alert: KijabiCertificateExpiring
        expr: kijabi_certificate_expiration_timestamp_seconds - time() < 20 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} at {{ $labels.instance }} expires in less than 20 days."
      - alert: KijabiCertificateExpiring
        expr: kijabi_certificate_expiration_timestamp_seconds - time() < 7 * 86400
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.file }} at {{ $labels.instance }} expires in less than a week."
      - alert: KijabiRoleDown
        expr: min by (instance, role) (kijabi_role_up) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The role {{ $labels.role }} at {{ $labels.instance }} has failed and does not recover.
      # These counters appear with their first count, which increase() does not see.
      - alert: KijabiRoleRestarted
        expr: >-
          max by (instance, role) (
            increase(kijabi_role_restarts_total[1h]) > 0
            or kijabi_role_restarts_total unless last_over_time(kijabi_role_restarts_total[1h] offset 1h)
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: The role {{ $labels.role }} at {{ $labels.instance }} was restarted in the last hour.
      - alert: KijabiTaskPanicked
        expr: >-
          max by (instance, task) (
            increase(kijabi_task_panics_total[1h]) > 0
            or kijabi_task_panics_total unless last_over_time(kijabi_task_panics_total[1h] offset 1h)
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: The task {{ $labels.task }} at {{ $labels.instance }} panicked in the last hour.
      - alert: KijabiHistoryStopped
        expr: kijabi_history_recording == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not record the history of objects."

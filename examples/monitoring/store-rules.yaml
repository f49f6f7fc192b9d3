# Alerts on the series of the store's own port, for store.yaml.
groups:
  - name: kijabi-store
    rules:
      # 1 for a member that answers and knows a leader, 0 for any other target.
      - record: instance:kijabi_store_in_quorum
        expr: etcd_server_has_leader{job=~"kijabi-store.*"} or up{job=~"kijabi-store.*"} * 0
      - alert: KijabiQuorumLost
        expr: max by (job) (instance:kijabi_store_in_quorum) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No reachable member of {{ $labels.job }} knows a leader, so nothing can be changed.
      - alert: KijabiQuorumAtRisk
        expr: instance:kijabi_store_in_quorum == 0 and on (job) instance:kijabi_store_in_quorum == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The member at {{ $labels.instance }} is unreachable or knows no leader.
      - alert: KijabiStoreQuota
        expr: etcd_mvcc_db_total_size_in_use_in_bytes{job=~"kijabi-store.*"} / (etcd_server_quota_backend_bytes > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The store at {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota.
      - alert: KijabiStoreDamaged
        expr: kijabi_store_damaged + kijabi_store_repairing > 0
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

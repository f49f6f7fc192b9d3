# Alerts for `kijabi backup archive --listen-metrics-urls`. Scrape the archivers of each archive as a job of their own.
# A cluster with --archive-dir has the same series among its machines' metrics.
groups:
  - name: kijabi-archive
    rules:
      - alert: KijabiArchiveLagging
        expr: max by (job) (kijabi_archive_lag_seconds) > 60
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The archive {{ $labels.job }} lacks the writes of the last {{ $value | humanizeDuration }}.
      - alert: KijabiArchiveMissing
        expr: count by (job) (max_over_time(kijabi_archive_lag_seconds[1d])) unless count by (job) (kijabi_archive_lag_seconds)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No archiver of {{ $labels.job }} answers any more.
      - alert: KijabiArchiveFailing
        expr: max by (job) (kijabi_archive_failing) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: An archiver of {{ $labels.job }} cannot write a segment or a snapshot, or cannot prune; see its log.
      - alert: KijabiArchiveGap
        expr: time() - max by (job) (kijabi_archive_last_gap_timestamp_seconds) < 3600
        labels: {severity: warning}
        annotations:
          summary: The archive {{ $labels.job }} has a gap or a new timeline; see `kijabi backup status`.

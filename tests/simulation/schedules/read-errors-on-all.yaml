# As in a failover of shared storage. No member may repair itself, exit or stay unhealthy.
members: 3
snapshot_count: 30
flags: [--corrupt-check-time=2s]
steps:
  - wait: 4000
  - read_errors: [0, 6000]
  - read_errors: [1, 6000]
  - read_errors: [2, 6000]
  - kill: 2
  - start: 2
  - wait: 6000

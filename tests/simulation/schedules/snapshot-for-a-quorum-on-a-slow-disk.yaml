# The quorum needs a running member that lacks the log and whose syncs take 700 ms.
members: 3
snapshot_count: 30
steps:
  - find_leader
  - between: [[1], [0, 2], cut]
  - wait: 15000
  - disk: [1, {slow: 700}]
  - kill: 2
  - between: [[1], [0, 2], {slow: {delay_ms: 5, loss_percent: 0}}]
  - hold: 1000

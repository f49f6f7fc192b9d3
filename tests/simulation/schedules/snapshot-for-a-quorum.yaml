# The only other member of a quorum starts and needs a snapshot while its syncs take 700 ms.
members: 3
snapshot_count: 30
steps:
  - find_leader
  - wait: 15000
  - cut_power: 1
  - wait: 15000
  - kill: 2
  - disk: [1, {slow: 700}]
  - start: 1
  - hold: 1000

# A follower's disk hangs while it receives a snapshot. The other two must still take theirs, and restart.
members: 3
snapshot_count: 30
steps:
  - find_leader
  - disk: [1, hung]
  - wait: 30000
  - cut_power: 0
  - start: 0
  - hold: 12000
  - settle

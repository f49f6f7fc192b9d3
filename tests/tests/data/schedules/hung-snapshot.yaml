# The leader's disk hangs in a snapshot, while its heartbeats go on.
members: 3
snapshot_count: 50
steps:
  - find_leader
  - hang_in_snapshot: 0
  - hold: 1000

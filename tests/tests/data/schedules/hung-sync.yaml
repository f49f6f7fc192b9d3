# The leader's log cannot be synced, while its heartbeats go on.
members: 3
steps:
  - find_leader
  - disk: [0, hung]
  - hold: 1000

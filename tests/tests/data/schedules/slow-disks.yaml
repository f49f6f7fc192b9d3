# The leader dies while a vote takes 700 ms to sync.
members: 3
steps:
  - find_leader
  - disk: [1, {slow: 700}]
  - disk: [2, {slow: 700}]
  - hold: 1000
  - kill: 0
  - hold: 1000

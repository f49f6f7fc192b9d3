# The leader reaches one follower, without whose vote the other two cannot elect.
members: 5
steps:
  - find_leader
  - kill: 4
  - between: [[0], [2, 3], cut]
  - hold: 1000

# On lossy links one member loses its log and moves, and the disk of the leader fills up.
members: 5
snapshot_count: 200
steps:
  - find_leader
  - between: [[0, 1], [2, 3, 4], {slow: {delay_ms: 20, loss_percent: 1}}]
  - disk: [2, {slow: 100}]
  - clock: [3, 10]
  - hold: 2000
  - damage: [1, log, empty, 0]
  - move: 1
  - start: 1
  - disk: [0, full]
  - hold: 2000
  # It returns to names that lead to the wrong members.
  - kill: 0
  - disk: [0, sound]
  - names: [0, wrong]
  - start: 0
  - hold: 2000

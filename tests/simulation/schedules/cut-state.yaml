# Files of the state lose their ends after the log was purged.
members: 3
snapshot_count: 30
steps:
  - wait: 12000
  - stop: 0
  - damage: [0, state, cut, 27719]
  - settle
  - stop: 1
  - damage: [1, state, cut, 55439]
  - settle
  - stop: 2
  - damage: [2, state, cut, 83159]
  - settle

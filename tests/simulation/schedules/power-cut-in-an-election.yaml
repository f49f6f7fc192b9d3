# The voters lose power before the new leader has stored an entry.
members: 3
steps:
  - find_leader
  - disk: [1, {slow: 500}]
  - disk: [2, {slow: 500}]
  - kill: 0
  - wait: 300
  - cut_power: 1
  - cut_power: 2
  - settle
  - find_leader
  - disk: [1, {slow: 500}]
  - disk: [2, {slow: 500}]
  - kill: 0
  - wait: 1300
  - cut_power: 1
  - cut_power: 2
  - settle

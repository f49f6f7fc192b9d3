# Leadership is transferred under writes while all syncs take 700 ms.
members: 3
steps:
  - find_leader
  - disk: [0, {slow: 700}]
  - disk: [1, {slow: 700}]
  - disk: [2, {slow: 700}]
  - wait: 2000
  - lead: 1
  - wait: 2000
  - lead: 2
  - wait: 2000
  - lead: 0
  - wait: 2000
  - lead: 1
  - wait: 2000
  - lead: 2
  - wait: 2000
  - lead: 0
  - wait: 2000
  - hold: 1000

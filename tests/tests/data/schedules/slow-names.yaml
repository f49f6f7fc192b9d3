# A member restarts while each lookup takes longer than an election timeout.
members: 3
steps:
  - find_leader
  - names: [0, {slow: 1500}]
  - names: [1, {slow: 1500}]
  - names: [2, {slow: 1500}]
  - kill: 2
  - start: 2
  - hold: 1000

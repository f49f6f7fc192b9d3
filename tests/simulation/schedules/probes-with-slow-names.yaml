# A follower whose name server is slow probes leaders that are gone; look-ups must not pile up.
members: 3
steps:
  - find_leader
  - names: [1, {slow: 30000}]
  - kill: 0
  - wait: 1000
  - start: 0
  - wait: 1000
  - lead: 0
  - one_way: [[0], [1], refused]
  - wait: 1500
  - lead: 2
  - kill: 2
  - wait: 1500
  - start: 2
  - wait: 500
  - lead: 0
  - kill: 0
  - wait: 1500
  - settle

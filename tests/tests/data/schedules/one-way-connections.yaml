# Nobody can connect to the leader. Then a bare majority, of which only one can connect to the other.
members: 3
steps:
  - find_leader
  - one_way: [[1, 2], [0], refused]
  - hold: 3000
  - kill: 2
  - hold: 3000

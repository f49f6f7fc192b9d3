# The near follower dies, and the quorum needs a member at a round trip of 400 ms.
members: 3
steps:
  - find_leader
  - between: [[2], [0, 1], {slow: {delay_ms: 200, loss_percent: 0}}]
  - wait: 1000
  - kill: 1
  - hold: 6000

# The first member that the new one asks still lists the one that it replaces.
members: 5
steps:
  - wait: 5000
  - lead: 1
  - between: [[0], [1, 3, 4], cut]
  - rejoin: [2, true]
  - wait: 4000

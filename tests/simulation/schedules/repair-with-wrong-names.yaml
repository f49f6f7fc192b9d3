# A damaged member first connects to the wrong members. It must look their names up again.
members: 3
steps:
  - names: [2, wrong]
  - damage: [2, log, remove, 0]
  - start: 2
  - wait: 2000

# The emptied first member of a grown cluster has long been serving when the others return.
members: 3
operations:
  value_bytes: 20
  segment_bytes: 65536
  steps:
    [{found: 0}, {write: 3}, {add: [1, false]}, {add: [2, true]}, {write: 3}, check,
     {kill: 1}, {kill: 2}, {found_again: 0}, {wait: 10000}, {start: 1}, {start: 2}, {wait: 3000}, {write: 3},
     {empty: 0}, {start: 0}, check, {write: 3}]

# A ping waits for four seconds behind the parts of the snapshot.
members: 3
snapshot_count: 2
operations:
  value_bytes: 6000
  segment_bytes: 65536
  steps:
    [{start: 0}, {start: 1}, {start: 2}, {write: 1}, check,
     {kill: 2}, {throttle: [2, 16000]}, {write: 40}, {start: 2}, check]

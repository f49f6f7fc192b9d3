# The leader's disk would be full before its stream to the paused member has timed out twice.
members: 3
flags: [--quota-backend-bytes=400000, --compact-near-quota]
operations:
  value_bytes: 12000
  segment_bytes: 49152
  disk_bytes: 2786432
  steps:
    [{start: 0}, {start: 1}, {start: 2}, {write: 60}, check, {lead: 0},
     {pause: 2}, {write: 200}, {resume: 2}, check]

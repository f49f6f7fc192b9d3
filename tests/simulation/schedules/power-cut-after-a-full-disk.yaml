# A failed sync leaves pages that look written.
members: 1
steps:
  - disk: [0, full]
  - wait: 1000
  - settle
  - disk: [0, full]
  - wait: 1000
  - settle
  - disk: [0, full]
  - wait: 1000
  - settle
  - disk: [0, full]
  - wait: 1000
  - settle
  - disk: [0, full]
  - wait: 1000
  - settle
  - disk: [0, full]
  - wait: 1000
  - settle
  - disk: [0, full]
  - wait: 1000
  - settle
  - disk: [0, full]
  - wait: 1000
  - settle
  - cut_power: 0

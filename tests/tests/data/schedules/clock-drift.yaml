# A follower's clock gains 4 s. Then a lease is granted, and leadership moves to it and on.
members: 3
steps:
  - find_leader
  # Lease time only runs while there are leases.
  - lease: 12
  - clock: [1, 50]
  - wait: 8000
  - clock: [1, 0]
  - lease: 8
  - lead: 1
  - wait: 1500
  - lead: 2

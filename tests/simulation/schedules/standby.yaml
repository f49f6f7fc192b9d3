# A source and its standby, of one or three members each. The seed draws the steps of promotions and the faults.
members: 6
snapshot_count: 50
standby_rounds: 12

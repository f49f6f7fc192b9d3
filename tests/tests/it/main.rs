//! End-to-end tests with stock clients. One program, so that it is linked once.
//! `scripts/rust-tests.sh` says which of its tests may run at the same time.

#![allow(clippy::unwrap_used, reason = "tests may")]

mod bench;
mod bench_suite;
mod operator;
mod store_backup;
mod store_beyond;
mod store_classic;
mod store_clients;
mod store_differential;
mod store_disk_full;
mod store_etcdctl;
mod store_failover;
mod store_faults;
mod store_flood;
mod store_hash;
mod store_hostile;
mod store_kill;
mod store_lines;
mod store_process;
mod store_proxy;
mod store_replace;
mod store_txns;
mod store_watch;
mod testing_manual;
mod tour;

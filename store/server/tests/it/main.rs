//! Members as their clients and peers see them. One program, so that it is linked once.

#![allow(clippy::unwrap_used, reason = "tests may")]

mod auth;
mod backup;
mod capacity;
mod catch_up;
mod cluster;
mod damage;
mod defragment;
mod disk_space;
mod flags;
mod flood;
mod gateway;
mod golden;
mod head_of_line;
mod import;
mod integrity;
mod large_clients;
mod leases;
mod lock;
mod member;
mod membership;
mod membership_etcdctl;
mod membership_sequences;
mod membership_states;
mod monitoring;
mod raw_call;
mod reads;
mod rejoin;
mod repair;
mod stopping;
mod tls;
mod tls_client;
mod watch_cluster;

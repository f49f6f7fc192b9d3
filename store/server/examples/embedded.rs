//! An embedded member with further options. It uses the stable interface that the manual describes,
//! so a change that breaks this file breaks users' programs.
#![allow(clippy::print_stdout, reason = "it is a program")]

use kijabi_server::config::Options;
use kijabi_server::{Config, Member, embed};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let config = Config { name: "embedded".into(), ..embed::config(dir.path()) };
    print_settings(&config);
    let mut options = Options::default();
    options.compact_near_quota = true;
    let member = Member::start_with(config, options).await?;
    println!("serving at {}", member.client_urls().join(","));
    member.shutdown().await;
    Ok(())
}

/// The fields correspond to etcd's flags.
fn print_settings(config: &Config) {
    macro_rules! print_fields {
        ($($field:ident)*) => { $(println!("{}: {:?}", stringify!($field), config.$field);)* };
    }
    print_fields! {
        name data_dir wal_dir wal_file_bytes listen_client_urls listen_client_http_urls
        advertise_client_urls listen_peer_urls initial_advertise_peer_urls initial_cluster
        initial_cluster_existing initial_cluster_token listen_metrics_urls heartbeat_interval
        election_timeout snapshot_entries snapshot_catch_up_entries quota_bytes max_request_bytes
        max_txn_ops max_concurrent_streams keep_alive socket enable_grpc_gateway raft_read_timeout
        raft_write_timeout feature_gates strict_reconfig_check pre_vote auto_compaction client_tls
        peer_tls tls cors host_whitelist auth_token auth_token_ttl bcrypt_cost extensive_metrics log
        warning_unary_request warning_apply watch_progress_interval compaction_pause
        compaction_batch_limit corrupt_check_interval compact_hash_check_interval max_learners
        memory_lock force_new_cluster notices
    }
}

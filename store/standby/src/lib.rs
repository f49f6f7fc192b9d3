//! A standby: a cluster that follows another etcd or Kijabi, verifies its copy, and takes over at
//! an operator's command. docs/design/standby.md has the safety argument.
//!
//! Everything here but the lookout runs on the standby's leader. The role and its commands are in
//! the state machine.

mod check;
mod error;
mod fence;
mod follow;
mod follower;
mod leader;
mod listeners;
mod lookout;
mod metrics;
mod notes;
mod promote;
mod source;
mod state;

use std::sync::Arc;

use kijabi_server::config::Options;
use kijabi_server::{Config, Member, StartError};

pub use self::state::State;

/// Starts a member, which belongs to a standby if `options` name a source.
pub async fn start(config: Config, options: Options) -> Result<Member, StartError> {
    if options.standby.endpoints.is_empty() {
        return Member::start_with(config, options).await;
    }
    let follower = Arc::new(follower::Standby(source::client(&options.standby)));
    Member::start_standby(config, options, follower).await
}

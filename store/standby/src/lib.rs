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
mod state;

use std::sync::Arc;
use std::time::Duration;

use kijabi_server::config::Options;
use kijabi_server::{Config, Member, StartError};
use kijabi_store_client::Client;

pub use self::state::State;

/// The shortest of the timeouts at the source.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Starts a member, which belongs to a standby if `options` name a source.
pub async fn start(config: Config, options: Options) -> Result<Member, StartError> {
    if options.standby.endpoints.is_empty() {
        return Member::start_with(config, options).await;
    }
    let mut source = options.standby.clone();
    source.dial_timeout = Some(DIAL_TIMEOUT);
    let follower = Arc::new(follower::Standby(Client::new(source)));
    Member::start_standby(config, options, follower).await
}

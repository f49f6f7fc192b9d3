//! States that last until the operator ends them: a split cluster and an unfinished upgrade.

use std::path::Path;

use futures::future::join_all;
use kijabi_lifecycle::machine::address_state::OtherSide;
use kijabi_lifecycle::machine::identity::NodeIdentity;
use kijabi_lifecycle::machine::servers::Servers;
use kijabi_lifecycle::machine::settings::Settings;
use kijabi_lifecycle::machine::side::Side;
use kijabi_lifecycle::program::previous;
use kijabi_model::version::Level;

use super::{ApiServer, Kind, Problem, Report, Severity};

/// Puts a split first among the problems, in place of the advice to remove the other side's machines.
pub(super) fn add_split(report: &Report, others: &[OtherSide], found: &mut Vec<Problem>) {
    let Some(other) = others.iter().max_by_key(|it| it.has_quorum) else { return };
    for name in others.iter().filter_map(|it| report.name_at(it.address, &[])) {
        found.retain(|it| it.machine.as_ref() != Some(&name));
    }
    let remedy = "run `kijabi reset` on the control plane machines of the side that you give up, \
                  which saves a backup of it, then `kijabi join` on them and on their workers";
    found.insert(0, Problem::new(Kind::Store, Severity::Critical, other, remedy));
}

/// For a worker that reaches only the other side.
pub(super) async fn of_worker(
    report: &Report,
    data: &Path,
    settings: &Settings,
) -> Option<Problem> {
    if settings.control_plane.is_some() || report.api_servers.iter().any(|it| it.ready) {
        return None;
    }
    let ca_pem = NodeIdentity::new(data).ca_pem().ok()?;
    let side = Side { data, node_name: &settings.node_name, ca_pem: &ca_pem };
    let servers = Servers::new(data, None, &settings.node_name).fallbacks(settings).await;
    let answers = join_all(servers.iter().map(|it| side.is_other(*it))).await;
    let (server, _) = servers.iter().zip(answers).find(|it| it.1 == Some(true))?;
    let message =
        format!("the cluster is split: the side at {server} lacks writes that this node has seen");
    let remedy = "start this node's side, or move it to the other with `kijabi join`, which ends the pods that are unknown there";
    Some(report.own(Kind::ApiServer, message, remedy))
}

/// Whether this machine can still roll back, or an API server serves a level below its version.
pub(super) fn is_upgrade_unfinished(data: &Path, servers: &[ApiServer]) -> bool {
    let is_held_back = |it: &ApiServer| Some(it.level? < Level::parse(it.version.as_ref()?)?);
    previous::exists(data) || servers.iter().any(|it| is_held_back(it) == Some(true))
}

//! `kijabi upgrade --rollback`: returns machines to their previous binaries. No data is touched.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use http::Method;
use k8s_openapi::api::core::v1::Node;
use kijabi_common::terminal::say;
use kijabi_lifecycle::cluster::access;
use kijabi_lifecycle::machine::settings::Settings;
use kijabi_lifecycle::machine::{pid, reachability};
use kijabi_lifecycle::program::previous::{NONE_KEPT, Previous};
use kijabi_lifecycle::program::{self, PREVIOUS_PATH, State};
use kube::ResourceExt as _;

use super::gate::check_quorum_without;
use super::remote::Remote;
use super::{check_skipped, list_nodes, settled, wait};
use crate::cli::upgrade::Upgrade;

/// An API that takes longer counts as down.
const API_TIMEOUT: Duration = Duration::from_secs(10);

struct Machine {
    remote: Remote,
    state: State,
    is_master: bool,
}

pub(super) async fn run(args: &Upgrade, data: &Path, settings: &Settings) -> anyhow::Result<()> {
    if !args.local && settings.control_plane.is_some() {
        if let Ok(Ok(nodes)) = tokio::time::timeout(API_TIMEOUT, list_nodes(data)).await {
            return everywhere(args, data, &settings.node_name, nodes).await;
        }
        say(format_args!(
            "[rollback] the API does not answer here, so only this machine goes back: repeat this on the others"
        ));
    }
    let name = &settings.node_name;
    ensure!(!args.skip.contains(name), "{name} is skipped, so nothing was changed");
    Previous::of_installed(data)?.check().await?;
    if args.dry_run {
        say(format_args!("[dry-run] {name} can go back; nothing was changed"));
        return Ok(());
    }
    let _held = program::lock_for_rollback(data, args.timeout).await?;
    Previous::of_installed(data)?.restore(None).await?;
    let runs = async || {
        pid::running(data)
            .context("the previous program is installed, but does not run: see `kijabi status`")
    };
    wait(args.timeout, runs).await?;
    say(format_args!("[rollback] {name} runs the previous program; no other machine was changed"));
    Ok(())
}

async fn everywhere(
    args: &Upgrade,
    data: &Path,
    own: &str,
    mut nodes: Vec<Node>,
) -> anyhow::Result<()> {
    check_skipped(args, &nodes)?;
    nodes.retain(|it| !args.skip.contains(&it.name_any()));
    // Nodes must not be newer than the API servers. This machine, which leads the rollback, is last.
    nodes.sort_by_key(|it| (reachability::is_master(it), it.name_any() == own));
    let (mut machines, mut left) = (Vec::new(), Vec::new());
    for node in &nodes {
        let name = node.name_any();
        match examine(args, data, node).await {
            Ok((remote, state)) => {
                machines.push(Machine { remote, state, is_master: reachability::is_master(node) });
            }
            Err(error) => {
                say(format_args!("[rollback] {name} is left out: {error:#}"));
                left.push(name);
            }
        }
    }
    let chosen = of_last_upgrade(&machines)?;
    // Masters share most settings, and this one would refuse only after the others have gone back.
    if chosen.iter().any(|it| it.remote.name == own && !it.state.is_busy) {
        Previous::of_installed(data)?.check().await?;
    }
    let keeps_quorum = async |it: &Machine| {
        check_quorum_without(data, &it.remote.name)
            .await
            .context("use --rollback --local, first on the masters that are down")
    };
    for machine in chosen.iter().filter(|it| it.is_master) {
        keeps_quorum(machine).await.context("nothing was changed")?;
    }
    for machine @ Machine { remote, state, is_master } in chosen.iter().copied() {
        let name = &remote.name;
        if args.dry_run {
            say(format_args!("[dry-run] {name} can go back"));
            continue;
        }
        let stopped = || format!("stopped at {name}; --skip {name} leaves it out");
        if *is_master {
            wait(args.timeout, async || keeps_quorum(machine).await).await.with_context(stopped)?;
        }
        roll_back(args, data, remote, state).await.with_context(stopped)?;
    }
    let done = chosen.len();
    ensure!(left.is_empty(), "run `kijabi upgrade --rollback --local` on {}", left.join(", "));
    ensure!(done > 0, NONE_KEPT);
    if args.dry_run {
        say(format_args!("[dry-run] nothing was changed"));
    } else {
        say(format_args!("[rollback] {done} of {} machines went back", nodes.len()));
    }
    Ok(())
}

/// Machines that the last upgrade has not reached may still keep the program of an earlier one.
fn of_last_upgrade(machines: &[Machine]) -> anyhow::Result<Vec<&Machine>> {
    let states = machines.iter().map(|it| &it.state).filter(|it| it.has_previous());
    let (last, mut chosen) = (states.min_by_key(|it| it.kept_for), Vec::new());
    for machine @ Machine { remote: Remote { name, .. }, state, is_master } in machines {
        match (last.is_some_and(|it| it.is_same_release(state)), state.has_previous()) {
            (true, true) => chosen.push(machine),
            (true, false) if *is_master => bail!(
                "{name} keeps no previous program, and runs the same one as those that do: it has \
                 gone back from a later upgrade, or has joined since. Nothing was changed; \
                 --skip {name} takes the others back to an older program than its own"
            ),
            (false, true) => say(format_args!("[rollback] {name} was no part of the last upgrade")),
            (_, false) => say(format_args!("[rollback] {name} keeps no previous program")),
        }
    }
    Ok(chosen)
}

async fn examine(args: &Upgrade, data: &Path, node: &Node) -> anyhow::Result<(Remote, State)> {
    let remote = Remote::new(data, node).await?;
    let mut state = remote.state().await?;
    if state.is_busy && !state.is_unproven {
        state = settled(&remote, args.timeout).await?;
    }
    ensure!(!state.has_previous() || !state.has_opted_out, "it has opted out");
    Ok((remote, state))
}

async fn roll_back(
    args: &Upgrade,
    data: &Path,
    remote: &Remote,
    before: &State,
) -> anyhow::Result<()> {
    let name = &remote.name;
    say(format_args!("[rollback] {name} restarts"));
    remote.order(Method::POST, PREVIOUS_PATH, Vec::new()).await?;
    let state = settled(remote, args.timeout).await?;
    if let Some(why) = state.failure {
        bail!("{}", why.replace(char::is_control, " "));
    }
    ensure!(state.program != before.program, "it still runs the new program");
    // The next control plane machine may restart only when this one's member is in the quorum again.
    let access = access::of_machine(data);
    wait(args.timeout, async || {
        let members = access.any().await?.members().await?;
        let Some(member) = members.into_iter().find(|it| it.name == *name) else { return Ok(()) };
        access.at(member.client_ur_ls).any().await?.members().await?;
        Ok(())
    })
    .await?;
    say(format_args!("[rollback] {name} runs the previous program"));
    Ok(())
}

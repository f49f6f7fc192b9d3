//! Records on a worker the addresses that the control plane has given up, so that it never falls
//! back to one: a restored copy there would be compared with no member, and so never be fenced.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Node;
use kijabi_lifecycle::machine::address_state::AddressState;
use kijabi_lifecycle::machine::{api, side};
use kijabi_model::well_known::CONTROL_PLANE;
use kube::api::ListParams;
use kube::runtime::watcher::{Config, Event};
use kube::{Api, Client};

const ADDRESSES_MAX: usize = 64;

/// A Node's addresses, each with the time of its creation in microseconds.
fn addresses(node: &Node) -> impl Iterator<Item = (IpAddr, i64)> {
    let created = node.metadata.creation_timestamp.as_ref().map_or(0, |it| it.0.as_microsecond());
    let all = node.status.iter().flat_map(|it| it.addresses.iter().flatten());
    all.filter_map(move |it| Some((it.address.parse().ok()?, created)))
}

pub(super) async fn follow(data: PathBuf, client: Client) {
    let (nodes, only) = (Api::<Node>::all(client), Config::default().labels(CONTROL_PLANE));
    let mut events = kijabi_client::watch::events("masters", nodes.clone(), only);
    let (masters, mut now) = (ListParams::default().labels(CONTROL_PLANE), BTreeMap::new());
    while let Some(event) = events.next().await {
        match event {
            Event::Apply(Ok(node)) if addresses(&node).any(|it| !now.contains_key(&it.0)) => {}
            Event::Delete(_) | Event::InitDone => {}
            _ => continue,
        }
        let listed = loop {
            match nodes.list(&masters).await {
                Ok(listed) => break listed,
                Err(_) => tokio::time::sleep(api::VERIFY_TIMEOUT).await,
            }
        };
        now = listed.iter().flat_map(addresses).take(ADDRESSES_MAX).collect();
        let revision = listed.metadata.resource_version.and_then(|it| it.parse().ok());
        let mut state = AddressState::edit(&data);
        side::raise(&mut state, revision.unwrap_or_default());
        update(&mut state, now.clone(), revision.unwrap_or(i64::MAX));
        if let Err(error) = state.save() {
            tracing::warn!("cannot record the control plane's addresses: {error:#}");
        }
    }
}

/// A recovery deletes the other masters' Nodes, too, but they may be the side that lasts. It raises
/// the revision to the time in microseconds, so only a store that is older than a Node can retire it.
fn update(state: &mut AddressState, now: BTreeMap<IpAddr, i64>, revision: i64) {
    let before = std::mem::replace(&mut state.masters, now);
    let removed = before.into_iter().filter(|(_, created)| revision < *created);
    state.retired.splice(..0, removed.map(|(address, _)| address));
    state.retired.retain(|address| !state.masters.contains_key(address));
    state.retired.truncate(ADDRESSES_MAX);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_retires_an_address_until_it_is_used_again_and_a_recovery_does_not() {
        let (at, mut state) =
            (|last: &u8| IpAddr::from([192, 0, 2, *last]), AddressState::default());
        for (masters, revision, retired) in [
            (&[1, 2, 3][..], 10, &[][..]),
            (&[1, 2], 20, &[3]),
            (&[1], 2_000, &[3]),
            (&[1, 3], 2_010, &[]),
        ] {
            update(&mut state, masters.iter().map(|it| (at(it), 1_000)).collect(), revision);
            assert_eq!(state.retired, retired.iter().map(at).collect::<Vec<_>>(), "{revision}");
        }
    }
}

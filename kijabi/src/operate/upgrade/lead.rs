//! Transfers store leadership and the leader election Leases to this machine.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures::future::join_all;
use k8s_openapi::api::coordination::v1::Lease;
use kijabi_client::election::LEASE_DURATION;
use kijabi_client::time;
use kijabi_lifecycle::cluster::access;
use kijabi_lifecycle::machine::{api, lease_identity};
use kube::Api;
use kube::api::PostParams;

use crate::run::assembly::{CONTROLLERS, SCHEDULER};

const REQUIRED: [&str; 2] = [SCHEDULER, CONTROLLERS];
/// A machine may have these roles turned off; their Leases then expire.
const OPTIONAL: [(&str, &str); 2] =
    [("backup", "kijabi-backup"), ("add-ons", "kijabi-helm-controller")];
/// A placeholder identity that holds a Lease while its last holder stops.
const NOBODY: &str = "kijabi-upgrade";
/// A Lease that has not been written for so long has no candidates.
const UNUSED_SECONDS: i64 = 120;

/// Starts the transfer, and returns `Ok` only if this machine already leads. A `failed` role gets
/// no Lease.
pub(super) async fn take(
    data: &Path,
    node_name: &str,
    failed: &BTreeMap<String, String>,
    with_optional: bool,
) -> anyhow::Result<()> {
    let leases = Api::<Lease>::namespaced(api::client(data).await?, "kube-system");
    let identity = lease_identity::name(data, node_name)?;
    let of_store = take_store(data).await.context("it does not lead the store");
    let optional = OPTIONAL.into_iter().filter(|_| with_optional);
    let take = async |(role, lease): (&str, &str)| {
        if failed.contains_key(role) { Ok(()) } else { take_lease(&leases, lease, &identity).await }
    };
    let taken = join_all(REQUIRED.map(|it| (it, it)).into_iter().chain(optional).map(&take)).await;
    for (name, taken) in REQUIRED.into_iter().zip(taken) {
        taken.with_context(|| format!("its {name} does not lead"))?;
    }
    of_store
}

async fn take_store(data: &Path) -> anyhow::Result<()> {
    let access = access::of_machine(data);
    let store = access.any().await?;
    let status = store.status().await?;
    let own = status.header.unwrap_or_default().member_id;
    if status.leader == own {
        return Ok(());
    }
    let leader =
        store.member_list(false).await?.members.into_iter().find(|it| it.id == status.leader);
    let urls = leader.context("there is no leader")?.client_ur_ls;
    access.at(urls).any().await?.move_leader(own).await?;
    bail!("another member took the lead")
}

/// A holder acts until its Lease would have expired, so the next one is named only after that time.
async fn take_lease(leases: &Api<Lease>, name: &str, identity: &str) -> anyhow::Result<()> {
    let Some(lease) = leases.get_opt(name).await? else { return Ok(()) };
    let spec = lease.spec.clone().unwrap_or_default();
    let age =
        spec.renew_time.as_ref().map_or(i64::MAX, |it| time::now().as_second() - it.0.as_second());
    if spec.holder_identity.as_deref() == Some(identity) {
        let is_renewed =
            spec.renew_time != spec.acquire_time && age <= LEASE_DURATION.as_secs() as i64;
        ensure!(is_renewed, "it does not renew its Lease");
        return Ok(());
    }
    if age > UNUSED_SECONDS {
        return Ok(());
    }
    let lasts = Duration::from_secs(spec.lease_duration_seconds.unwrap_or(0).unsigned_abs().into());
    let give = async |mut lease: Lease, to: &str, lasts: Duration| {
        let (spec, now) = (lease.spec.get_or_insert_default(), Some(time::now_micro()));
        spec.holder_identity = Some(to.to_owned());
        spec.lease_duration_seconds = Some(lasts.as_secs() as i32);
        (spec.acquire_time, spec.renew_time) = (now.clone(), now);
        leases.replace(name, &PostParams::default(), &lease).await
    };
    let vacant = give(lease, NOBODY, lasts + LEASE_DURATION).await?;
    tokio::time::sleep(lasts).await;
    give(vacant, identity, LEASE_DURATION).await?;
    bail!("another machine took its Lease")
}

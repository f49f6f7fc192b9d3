//! Loads on a store with TLS and users.

use anyhow::ensure;
use futures::TryFutureExt as _;
use kijabi_proto::{authpb, etcdserverpb as pb};

use super::channel::Channel;
use super::data::Keys;
use super::reads::QUIET_INTERVAL;
use super::target::{Measured, Pool, Target, concurrently};
use super::writes;
use crate::load::dial::Dialer;
use crate::load::wire::Method;

const USER: &str = "client";
const PASSWORD: &str = "benchmark";
const KEYS: Keys = Keys::new("/private/", 10_000, 256);

async fn log_in(channel: &Channel, name: &str) -> anyhow::Result<String> {
    let request = pb::AuthenticateRequest { name: name.into(), password: PASSWORD.into() };
    let pb::AuthenticateResponse { token, .. } =
        channel.unary(Method::Authenticate, &request).await?;
    ensure!(!token.is_empty(), "a login returned no token");
    Ok(token)
}

async fn add_user(channel: &Channel, name: &str) -> anyhow::Result<()> {
    let user = pb::AuthUserAddRequest {
        name: name.into(),
        password: PASSWORD.into(),
        ..Default::default()
    };
    channel.unary(Method::UserAdd, &user).await
}

async fn enable(channel: &Channel) -> anyhow::Result<()> {
    channel.put(&KEYS.put(0)).await?;
    for name in ["root", USER] {
        add_user(channel, name).await?;
        channel.unary::<()>(Method::RoleAdd, &pb::AuthRoleAddRequest { name: name.into() }).await?;
        let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
        channel.unary::<()>(Method::UserGrantRole, &grant).await?;
    }
    let perm_type = authpb::permission::Type::Readwrite.into();
    let perm = Some(authpb::Permission { perm_type, key: "/".into(), range_end: "0".into() });
    let grant = pb::AuthRoleGrantPermissionRequest { name: USER.into(), perm };
    channel.unary::<()>(Method::RoleGrantPermission, &grant).await?;
    channel.unary(Method::AuthEnable, &()).await
}

/// Enables authentication. Returns a dialer with an ordinary user's token, and the leader.
async fn prepare(target: &Target) -> anyhow::Result<(Dialer, usize)> {
    let (mut dialer, leader) = (target.dialer()?, target.leader().await?);
    let channel = target.channel(leader).await?;
    enable(&channel).await?;
    ensure!(channel.revision().await.is_err(), "a read needs no login");
    dialer.token = Some(log_in(&channel, USER).await?.into());
    target.settle().await;
    Ok((dialer, leader))
}

pub(super) async fn put(target: &Target) -> Measured {
    let (dialer, leader) = prepare(target).await?;
    writes::put_through(target, &Pool::connect(&dialer, leader, 6).await?, KEYS, 64).await
}

/// Clients log in at one member at once, beside a quiet client that has its token.
pub(super) async fn logins(target: &Target, clients: usize) -> Measured {
    // A user for each: Kijabi checks equal logins only once.
    let (clients, channel) = (target.scaled(clients), target.channel(0).await?);
    let names: Vec<String> = (0..clients).map(|at| format!("{USER}-{at}")).collect();
    for name in &names {
        add_user(&channel, name).await?;
    }
    let (dialer, leader) = prepare(target).await?;
    let logins = concurrently(clients, async |at| {
        log_in(&target.channel(leader).await?, &names[at]).await.map(drop)
    });
    let noise = async |it: &Target| it.measure(logins.map_ok(|()| clients)).await;
    let get =
        async |channel: &Channel, _| KEYS.check(&channel.range(&KEYS.get(0)).await?.kvs, 0..1);
    target.quiet_client((dialer, leader), QUIET_INTERVAL, get, noise).await
}

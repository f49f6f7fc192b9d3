//! Finds the leader among a standby's members, and sends it the steps of a promotion.

use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use futures::stream::{FuturesUnordered, StreamExt as _};
use kijabi_common::clock;
use kijabi_proto::standby::standby_client::StandbyClient;
use kijabi_proto::standby::{
    FenceRequest, PromoteRequest, Record, Role, StatusRequest, StatusResponse,
};
use kijabi_store_client::Connection;
use kijabi_store_flags::StoreFlags;
use tonic::Code;

use crate::kv::plain;

const RETRY: Duration = Duration::from_millis(100);

/// The leader, and its last answer.
pub(super) struct Leader<'a> {
    flags: &'a StoreFlags,
    connection: Connection,
    pub(super) status: StatusResponse,
}

impl<'a> Leader<'a> {
    /// Waits out an election, for at most `--command-timeout`.
    pub(super) async fn find(flags: &'a StoreFlags) -> anyhow::Result<Self> {
        let begun = clock::now();
        loop {
            let attempts = flags
                .endpoints
                .iter()
                .map(|url| async move { (url, Self::through(flags, url).await) });
            let (mut attempts, mut failures) =
                (attempts.collect::<FuturesUnordered<_>>(), Vec::new());
            let mut is_electing = false;
            while let Some((url, attempt)) = attempts.next().await {
                match attempt {
                    Ok(Some(leader)) => return Ok(leader),
                    Ok(None) => {
                        is_electing = true;
                        failures.push(format!(
                            "{url}: it has no leader, or that cannot be reached from here"
                        ));
                    }
                    Err(error) => failures.push(format!("{url}: {error:#}")),
                }
            }
            let has_time = flags.command_timeout.is_none_or(|limit| begun.elapsed() < limit);
            ensure!(is_electing && has_time, "{}", failures.join("; "));
            tokio::time::sleep(RETRY).await;
        }
    }

    /// The member at `url` if it leads, or else the one that it names.
    async fn through(flags: &'a StoreFlags, url: &str) -> anyhow::Result<Option<Self>> {
        let Some(member) = Self::ask(flags, url).await? else { return Ok(None) };
        let StatusResponse { member_id, leader_id, leader_urls, .. } = &member.status;
        if member_id == leader_id {
            return Ok(Some(member));
        }
        // The password must not go over a weaker connection.
        let is_secure = flags.tls()?.url(url).starts_with("https:");
        for url in leader_urls.iter().filter(|it| !is_secure || it.starts_with("https:")) {
            if let Ok(Some(named)) = Self::ask(flags, url).await
                && [named.status.member_id, named.status.leader_id] == [*leader_id; 2]
            {
                return Ok(Some(named));
            }
        }
        Ok(None)
    }

    /// `None` while the leader changes.
    async fn ask(flags: &'a StoreFlags, url: &str) -> anyhow::Result<Option<Self>> {
        let connection = flags.connect(url).await?;
        let mut client = StandbyClient::new(connection.channel());
        match flags.within(client.status(connection.request(StatusRequest {}))).await? {
            Ok(status) => Ok(Some(Self { flags, connection, status: status.into_inner() })),
            Err(status) if status.code() == Code::Unavailable => Ok(None),
            Err(status) if status.code() == Code::Unimplemented => {
                bail!("it is no standby of Kijabi: give the standby's --endpoints")
            }
            Err(status) => Err(plain(status)),
        }
    }

    pub(super) fn record(&self) -> Record {
        self.status.record.clone().unwrap_or_default()
    }

    pub(super) fn is_promoted(&self) -> bool {
        let record = self.record();
        record.role() == Role::Primary && record.cluster_id != 0
    }

    /// Sends a step, and repeats it with the next leader if this one gives no answer.
    pub(super) async fn step(&mut self, request: PromoteRequest) -> anyhow::Result<()> {
        loop {
            let mut client = StandbyClient::new(self.connection.channel());
            match client.promote(self.connection.request(request)).await {
                Ok(status) => {
                    self.status = status.into_inner();
                    return Ok(());
                }
                Err(status)
                    if matches!(
                        status.code(),
                        Code::FailedPrecondition | Code::PermissionDenied | Code::InvalidArgument
                    ) =>
                {
                    return Err(plain(status));
                }
                Err(_) => tokio::time::sleep(RETRY).await,
            }
            let found = Self::find(self.flags).await;
            *self = found.map_err(|error| {
                anyhow!("{error:#}. The source may be fenced: see `standby status`")
            })?;
            if self.is_promoted() {
                return Ok(());
            }
        }
    }

    /// Lifts this store's own fence.
    pub(super) async fn lift(&self) -> anyhow::Result<()> {
        let request =
            self.connection.request(FenceRequest { token: self.record().fence, lift: true });
        StandbyClient::new(self.connection.channel()).fence(request).await.map(drop).map_err(plain)
    }
}

//! Learns of a store's voters, and judges when one may stand in for the endpoints.

use std::time::Duration;

use futures::future::join_all;
use kijabi_common::clock;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::standby::Voters;

use crate::client::Client;
use crate::connection::Connection;
use crate::error::{Discontinuity, Error};
use crate::urls;

/// Between two readings of the members, by a client that keeps running.
const LEARN_INTERVAL: Duration = Duration::from_secs(2);
const VOTER_URLS_MAX: usize = 256;
/// How long an endpoint that has just failed may hold up the turn to the voters.
const ENDPOINT_TIMEOUT: Duration = Duration::from_secs(2);

impl Client {
    /// What it has learned or recalled, for a caller that keeps it across restarts.
    pub fn voters(&self) -> Voters {
        self.known.lock().voters.clone()
    }

    /// Takes over what an earlier client of the same endpoints has learned. An operator who gives
    /// other endpoints may mean another store.
    pub fn recall(&self, voters: Voters) {
        if voters.endpoints == self.urls() {
            self.known.lock().voters = voters;
        }
    }

    /// Reads the store's members from `member`, so that a later choice finds their replacements too.
    pub async fn learn(&self, member: &Connection) -> Result<Voters, Error> {
        let list = member.member_list(true).await?;
        let pb::ResponseHeader { cluster_id, member_id, .. } = list.header.unwrap_or_default();
        let mut urls: Vec<String> = Vec::new();
        let mut own: Vec<String> = Vec::new();
        for listed in list.members {
            if listed.id == member_id {
                own.clone_from(&listed.client_ur_ls);
            }
            if !listed.is_learner {
                urls.extend(listed.client_ur_ls);
            }
        }
        // Here such a URL would mean another machine than there.
        if urls.iter().any(|url| urls::names_no_machine(url)) && !urls::is_local(&member.url).await
        {
            urls.retain(|url| !urls::names_no_machine(url));
        }
        urls.sort();
        urls.dedup();
        urls.truncate(VOTER_URLS_MAX);
        let known = self.voters();
        if known.cluster_id == cluster_id && known.urls == urls {
            return Ok(known);
        }
        // It is not judged again, because a member that is being removed no longer lists itself.
        let mut is_direct = !known.endpoints.is_empty();
        for url in own {
            is_direct = is_direct || urls::is_direct(&member.url, &url).await;
        }
        // A balancer does the choosing, and its operator may mean it to be the only way in.
        let endpoints = if is_direct { self.urls() } else { Vec::new() };
        let voters = Voters { cluster_id, urls, endpoints };
        self.known.lock().voters = voters.clone();
        Ok(voters)
    }

    /// Repeats [`Self::learn`] until [`Self::superseded`]. The caller's own calls notice a member
    /// that fails.
    pub async fn keep_learning(&self, member: &Connection) -> Error {
        let learning = async {
            let mut ticks = clock::every(LEARN_INTERVAL);
            loop {
                ticks.tick().await;
                let _ = self.learn(member).await;
            }
        };
        tokio::select! {
            error = self.superseded(member) => error,
            never = learning => never,
        }
    }

    /// Waits until `member`, if it was only learned of, may no longer stand in for the endpoints.
    pub async fn superseded(&self, member: &Connection) -> Error {
        let mut ticks = clock::every(LEARN_INTERVAL);
        while !self.urls().contains(&member.url) {
            ticks.tick().await;
            if let Some(error) = self.changed_endpoint().await {
                return error;
            }
        }
        std::future::pending().await
    }

    /// Finds an endpoint that answers as another store, though the voters still include it. It was
    /// then restored or emptied, and the voters may be what the operator has abandoned.
    pub(crate) async fn changed_endpoint(&self) -> Option<Error> {
        let Voters { cluster_id: was, urls: voters, .. } = self.voters();
        let voters = &voters;
        let ask = |endpoint: String| async move {
            let asking = async { self.dial(&endpoint).await?.cluster_id_before_login().await };
            let now = tokio::time::timeout(ENDPOINT_TIMEOUT, asking).await.ok()?.ok()?;
            let listed = join_all(voters.iter().map(|url| urls::is_direct(&endpoint, url))).await;
            let change = Discontinuity::ClusterId { now, was };
            (now != was && listed.contains(&true)).then(|| Error::failed(&endpoint, change))
        };
        join_all(self.urls().into_iter().map(ask)).await.into_iter().flatten().next()
    }

    /// Connects to a URL that the store `cluster_id` has advertised. Another store may have got the
    /// address since: that one gets no password, and its refusals are not passed on.
    pub(crate) async fn connect_advertised(
        &self,
        url: &str,
        cluster_id: u64,
    ) -> Result<Connection, Error> {
        if !self.may_log_in(url).await {
            return Err(Error::failed(url, "it is not as safe as the endpoints"));
        }
        let identified = async {
            let member = self.dial(url).await?;
            Ok::<_, Error>(
                (member.cluster_id_before_login().await? == cluster_id).then_some(member),
            )
        };
        match identified.await {
            Ok(Some(member)) => member.logged_in().await,
            Ok(None) => Err(Error::failed(url, "it is no longer a member of this store")),
            Err(error) if error.wants_certificate() || matches!(error, Error::Denied { .. }) => {
                Err(Error::failed(url, "it does not tell this client which store it belongs to"))
            }
            Err(error) => Err(error),
        }
    }

    /// Whether the credentials may go to a URL that the store advertises.
    pub async fn may_log_in(&self, advertised: &str) -> bool {
        for endpoint in self.urls() {
            if urls::is_as_safe(advertised, &endpoint).await {
                return true;
            }
        }
        false
    }
}

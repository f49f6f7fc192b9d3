//! Chooses the member to ask: it passes over those that hang, and learns of those that have joined.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use kijabi_common::clock;
use kijabi_proto::EtcdError;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::standby::Voters;
use parking_lot::Mutex;
use tonic::Request;
use tonic::metadata::MetadataValue;

use crate::connection::Connection;
use crate::error::{Error, Failures};
use crate::flags::StoreFlags;
use crate::link::Link;
use crate::transport::Transport;
use crate::urls;

/// How long an endpoint has to itself. Asking all at once would cost each member a password check.
const HEAD_START: Duration = Duration::from_millis(250);
/// Between two questions to a member that has no leader.
const ELECTION_POLL: Duration = Duration::from_millis(200);
/// How long a member that is about to be removed has to show that it is alive.
const ALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Between two readings of the members, by a client that keeps running.
const LEARN_INTERVAL: Duration = Duration::from_secs(2);
const VOTER_URLS_MAX: usize = 256;

/// A store's endpoints and the credentials for them. Clones share what they learn.
#[derive(Clone, Debug)]
pub struct Client {
    flags: StoreFlags,
    known: Arc<Mutex<Known>>,
}

#[derive(Debug, Default)]
struct Known {
    voters: Voters,
    /// A caller chooses again when a member has failed it, so that one's turn comes last.
    chosen: Option<String>,
}

impl Client {
    /// Connects to nothing yet.
    pub fn new(flags: StoreFlags) -> Self {
        Self { flags, known: Arc::default() }
    }

    /// The same credentials for other endpoints.
    pub fn at(&self, endpoints: Vec<String>) -> Self {
        let mut flags = self.flags.clone();
        flags.endpoints = endpoints;
        Self::new(flags)
    }

    /// The same endpoints and certificates, without the login.
    pub fn anonymous(&self) -> Self {
        Self::new(StoreFlags {
            user: None,
            password: None,
            password_file: None,
            ..self.flags.clone()
        })
    }

    /// What it was made from.
    pub fn flags(&self) -> &StoreFlags {
        &self.flags
    }

    /// The endpoints, each with its scheme.
    pub fn urls(&self) -> Vec<String> {
        self.flags.endpoints.iter().map(|endpoint| self.flags.url(endpoint)).collect()
    }

    /// Connects to one member, and logs in if the store has auth.
    pub async fn connect(&self, endpoint: &str) -> Result<Connection, Error> {
        let flags = &self.flags;
        let user = flags.login()?;
        let url = flags.url(endpoint);
        let link = Link::new(&url, &flags.tls()?, flags.dial_timeout(), "kijabi");
        let link = link.map_err(|error| Error::Settings(format!("{url}: {error}")))?;
        let transport = Transport::new(link.connected().await?, user);
        let member = Connection { url, transport, timeout: flags.call_timeout() };
        member.within(member.timeout, member.transport.log_in(None)).await?;
        Ok(member)
    }

    /// The only endpoint, whatever its state. Of several, a voter that has a leader.
    pub async fn any(&self) -> Result<Connection, Failures> {
        if let [only] = &self.flags.endpoints[..] {
            return self.connect(only).await.map_err(|error| Failures(vec![error]));
        }
        self.choose(|member| async move {
            // A learner refuses this call. A standby, whose status says that it is one, does not.
            let list = || async {
                let mut request = Request::new(pb::MemberListRequest::default());
                request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
                match member.call(member.cluster().member_list(request)).await {
                    Err(error) if error.is(EtcdError::NoLeader) => Ok(false),
                    listed => listed.map(|_| true),
                }
            };
            until_led(&member, list).await?;
            Ok(member)
        })
        .await
    }

    /// A voter of a primary that has a leader, which is what reads and writes need.
    pub async fn serving(&self) -> Result<Connection, Failures> {
        self.choose(|member| async move {
            let status = || async {
                match member.status().await {
                    Ok(it) if it.is_learner => Err(Error::failed(&member.url, "it is a learner")),
                    // Not every user may ask for the status.
                    Err(Error::Denied { .. }) => Ok(true),
                    status => status.map(|it| it.leader != 0),
                }
            };
            until_led(&member, status).await?;
            Ok(member)
        })
        .await
    }

    /// Returns the first result of `check`, which runs on several members at once if one is slow.
    /// It must therefore be safe to repeat and to cancel. Members that were only learned of are
    /// asked when all endpoints have failed.
    pub async fn choose<T, E, F>(&self, check: impl Fn(Connection) -> F) -> Result<T, Failures<E>>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        let mut failures = Vec::new();
        let named = self.urls();
        let Voters { cluster_id, urls: mut learned, endpoints } = self.voters();
        learned.retain(|url| endpoints == named && !named.contains(url));
        for (mut urls, learned_in) in [(named, None), (learned, Some(cluster_id))] {
            let chosen = self.known.lock().chosen.clone();
            if let Some(at) = urls.iter().position(|url| Some(url) == chosen.as_ref()) {
                urls.rotate_left(at + 1);
            }
            let mut waiting = urls.into_iter();
            let mut attempts = FuturesUnordered::new();
            loop {
                attempts.extend(waiting.next().map(|url| self.attempt(url, learned_in, &check)));
                let pause = if waiting.len() > 0 { HEAD_START } else { Duration::MAX };
                match tokio::time::timeout(pause, attempts.next()).await {
                    Ok(Some(Ok(found))) => return Ok(found),
                    Ok(Some(Err(error))) => failures.push(error),
                    Ok(None) => break,
                    Err(_) => {}
                }
            }
        }
        if failures.is_empty() {
            failures.push(Error::Settings("there is no endpoint".into()).into());
        }
        Err(Failures(failures))
    }

    /// `learned_in` is the cluster id that goes with a URL which is no endpoint.
    async fn attempt<T, E, F>(
        &self,
        url: String,
        learned_in: Option<u64>,
        check: &impl Fn(Connection) -> F,
    ) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        if learned_in.is_some() && !self.may_log_in(&url).await {
            return Err(Error::failed(&url, "it is not as safe as the endpoints").into());
        }
        let member = self.connect(&url).await?;
        // Another store may have got the address since.
        if learned_in.is_some() && learned_in != Some(member.cluster_id().await?) {
            return Err(Error::failed(&url, "it is no longer a member of this store").into());
        }
        let found = check(member).await?;
        self.known.lock().chosen = Some(url);
        Ok(found)
    }

    /// Lets the next choice begin with the first endpoint, as no member has failed the caller.
    pub fn rewind(&self) {
        self.known.lock().chosen = None;
    }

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

    /// Repeats [`Self::learn`] for ever. The caller's own calls notice a member that fails.
    pub async fn keep_learning(&self, member: &Connection) -> std::convert::Infallible {
        let mut ticks = clock::every(LEARN_INTERVAL);
        loop {
            ticks.tick().await;
            let _ = self.learn(member).await;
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

    /// Whether the member answers on one of its client URLs.
    pub async fn is_alive(&self, member: &pb::Member) -> bool {
        let answers = |url: String| async move {
            let asking = async {
                let client =
                    if self.may_log_in(&url).await { self.clone() } else { self.anonymous() };
                client.connect(&url).await?.member_id().await
            };
            match tokio::time::timeout(ALIVE_TIMEOUT, asking).await {
                Ok(Ok(id)) => id == member.id,
                // What refuses to give its id may well be the member.
                Ok(Err(error)) => matches!(error, Error::Denied { .. }),
                Err(_) => false,
            }
        };
        join_all(member.client_ur_ls.clone().into_iter().map(answers)).await.contains(&true)
    }
}

/// Waits out an election, for the time that one call may take.
async fn until_led<F>(member: &Connection, has_leader: impl Fn() -> F) -> Result<(), Error>
where
    F: Future<Output = Result<bool, Error>>,
{
    let begun = clock::now();
    while !has_leader().await? {
        if begun.elapsed() >= member.timeout {
            return Err(Error::failed(&member.url, "it has no leader"));
        }
        tokio::time::sleep(ELECTION_POLL).await;
    }
    Ok(())
}

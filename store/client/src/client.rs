//! Chooses the member to ask: it passes over those that hang, and turns to those that have joined.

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

/// How long an endpoint has to itself. Asking all at once would cost each member a password check.
const HEAD_START: Duration = Duration::from_millis(250);
/// Between two questions to a member that has no leader.
const ELECTION_POLL: Duration = Duration::from_millis(200);
/// How long a member that is about to be removed has to show that it is alive.
const ALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A store's endpoints and the credentials for them. Clones share what they learn.
#[derive(Clone, Debug)]
pub struct Client {
    flags: StoreFlags,
    pub(crate) known: Arc<Mutex<Known>>,
}

#[derive(Debug, Default)]
pub(crate) struct Known {
    pub(crate) voters: Voters,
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
        self.dial(endpoint).await?.logged_in().await
    }

    pub(crate) async fn dial(&self, endpoint: &str) -> Result<Connection, Error> {
        let flags = &self.flags;
        let user = flags.login()?;
        let url = flags.url(endpoint);
        let link = Link::new(&url, &flags.tls()?, flags.dial_timeout(), "kijabi");
        let link = link.map_err(|error| Error::Settings(format!("{url}: {error}")))?;
        let transport = Transport::new(link.connected().await?, user);
        Ok(Connection { url, transport, timeout: flags.call_timeout() })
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
            if learned_in.is_some()
                && !urls.is_empty()
                && let Some(error) = self.changed_endpoint().await
            {
                failures.push(error.into());
                break;
            }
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
        let member = match learned_in {
            Some(cluster_id) => self.connect_advertised(&url, cluster_id).await?,
            None => self.connect(&url).await?,
        };
        let found = check(member).await?;
        self.known.lock().chosen = Some(url);
        Ok(found)
    }

    /// Lets the next choice begin with the first endpoint, as no member has failed the caller.
    pub fn rewind(&self) {
        self.known.lock().chosen = None;
    }

    /// Whether the member answers on one of its client URLs.
    pub async fn is_alive(&self, member: &pb::Member) -> bool {
        let answers = |url: String| async move {
            // No password goes to an address that another store may have got.
            let asking = async { self.anonymous().connect(&url).await?.member_id().await };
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

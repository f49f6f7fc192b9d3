//! Audit logging in the audit.k8s.io/v1 format. A policy file selects the requests and their
//! levels.

mod event;
mod log;
mod policy;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use http::header::{HeaderMap, USER_AGENT};

pub(crate) use self::event::{ListAsJson, Record};
use self::log::Log;
use self::policy::Policy;
use crate::base::configuration::{BadConfiguration, bad};
use crate::base::request::RequestInfo;
use crate::base::user::User;

/// A request extension with the client's address.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientAddress(pub(crate) SocketAddr);

/// The `--audit-*` flags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditConfig {
    /// The policy; nothing is logged without one.
    pub policy_file: Option<PathBuf>,
    /// The file; `-` is standard output. Nothing is logged without one.
    pub log_path: Option<PathBuf>,
    /// Days after which old files are removed, by the time in their names; 0 for never.
    pub log_max_age_days: u32,
    /// Old files that are kept; 0 for all.
    pub log_max_backups: u32,
    /// Megabytes after which the file is rotated; 0 for 100.
    pub log_max_megabytes: u32,
}

/// The audit log of a server.
#[derive(Debug)]
pub(crate) struct Audit {
    policy: Policy,
    log: Log,
}

/// The audit fields that are known before authentication.
#[derive(Clone, Debug)]
pub(crate) struct RequestMetadata {
    id: String,
    uri: String,
    agent: String,
    sources: Vec<String>,
    received_us: u64,
}

impl RequestMetadata {
    pub(crate) fn new(
        id: &str,
        uri: &http::Uri,
        headers: &HeaderMap,
        client: Option<ClientAddress>,
    ) -> Self {
        let text = |name: &str| headers.get(name).and_then(|one| one.to_str().ok());
        let agent = text(USER_AGENT.as_str()).unwrap_or_default().to_owned();
        let forwarded = text("x-forwarded-for").unwrap_or_default();
        let is_address = |text: &&str| text.parse::<IpAddr>().is_ok();
        let forwarded = forwarded.split(',').map(str::trim).filter(is_address);
        let mut sources: Vec<String> = forwarded.map(str::to_owned).collect();
        let real = text("x-real-ip").filter(is_address).map(str::to_owned);
        sources.extend(real.filter(|real| sources.is_empty() || sources[0] != *real));
        let client = client.map(|ClientAddress(address)| address.ip().to_canonical().to_string());
        sources.extend(client.filter(|client| sources.last() != Some(client)));
        let uri = uri.path_and_query().map_or("/", |one| one.as_str()).to_owned();
        Self {
            id: id.to_owned(),
            uri,
            agent,
            sources,
            received_us: kijabi_common::clock::wall_us(),
        }
    }
}

impl Audit {
    /// The log that `config` describes, if it describes one.
    pub(crate) fn open(config: &AuditConfig) -> Result<Option<Arc<Self>>, BadConfiguration> {
        let Some(policy_file) = &config.policy_file else { return Ok(None) };
        let policy = Policy::read(policy_file)?;
        let Some(path) = &config.log_path else {
            tracing::warn!("an audit policy is set, but no audit log path");
            return Ok(None);
        };
        let log = Log::open(config, path).map_err(|error| bad(path, &error))?;
        Ok(Some(Arc::new(Self { policy, log })))
    }

    /// Begins the record of a request, if the policy wants one. `resource` is the resource request
    /// that a non-resource URL stands for.
    pub(crate) fn begin(
        self: &Arc<Self>,
        asked: &RequestMetadata,
        info: &RequestInfo,
        resource: Option<&RequestInfo>,
        user: &User,
    ) -> Option<Record> {
        let scope = match resource {
            Some(resource) => self.policy.scope_as(info, resource, user)?,
            None => self.policy.scope(info, user)?,
        };
        Some(Record::begin(self.clone(), scope, asked, resource.unwrap_or(info), user))
    }
}

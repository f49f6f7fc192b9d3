//! Validates a membership change with etcd's checks, order and errors. Pure.
//!
//! A member is "started" once it has published its name, and "connected" while it responds to the
//! leader. Only the checks of `--strict-reconfig-check` use these, and only they can be disabled.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kijabi_proto::EtcdError;
use kijabi_proto::command::MemberAttributes;

use crate::base::ids::{LogIndex, MemberId};

/// How long members must have been connected before a change may rely on them, as in etcd.
pub(crate) const HEALTH_INTERVAL: Duration = Duration::from_secs(5);

/// The inputs of the checks.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterState {
    pub(crate) members: Vec<MemberAttributes>,
    /// The leader, on which the checks run.
    pub(crate) leader: MemberId,
    /// How long each connected member has been connected.
    pub(crate) connected: BTreeMap<MemberId, Duration>,
    /// Raft's voters. Excludes members that are still catching up, even if not added as learners.
    pub(crate) voters: BTreeSet<MemberId>,
    /// Each follower's match index.
    pub(crate) matched: BTreeMap<MemberId, LogIndex>,
    /// The last index of the leader.
    pub(crate) last_index: LogIndex,
    pub(crate) strict: bool,
    pub(crate) learners_max: usize,
}

type CheckResult = Result<(), EtcdError>;

// === impl ClusterState ===

impl ClusterState {
    pub(crate) fn member(&self, id: MemberId) -> Option<&MemberAttributes> {
        self.members.iter().find(|member| member.id == id.0)
    }

    /// Validates `MemberAdd`.
    pub(crate) fn check_add(&self, peer_urls: &[String], is_learner: bool) -> CheckResult {
        if self.strict {
            if !is_learner && !self.is_ready_to_add() {
                return Err(EtcdError::MemberNotEnoughStarted);
            }
            let voting = self.voting().count();
            // The new member counts as down, but a single member may always add a second. etcd 3.6
            // requires all members to be connected; 3.7 does not.
            if voting > 1 && self.healthy_voters() < quorum(voting + 1) {
                return Err(EtcdError::Unhealthy);
            }
        }
        self.check_urls(MemberId(0), peer_urls)?;
        let learners = self.members.iter().filter(|member| member.is_learner).count();
        if is_learner && learners >= self.learners_max {
            return Err(EtcdError::TooManyLearners);
        }
        Ok(())
    }

    /// Validates `MemberRemove`.
    pub(crate) fn check_remove(&self, id: MemberId) -> CheckResult {
        let member = self.member(id);
        if self.strict && !member.is_some_and(|member| member.is_learner) {
            self.check_remove_strictly(id)?;
        }
        if member.is_none() {
            return Err(EtcdError::MemberNotFound);
        }
        // Differs from etcd: the last voter cannot be removed even without the strict checks.
        if self.voters.iter().all(|voter| *voter == id) {
            return Err(EtcdError::MemberNotEnoughStarted);
        }
        Ok(())
    }

    fn check_remove_strictly(&self, id: MemberId) -> CheckResult {
        let rest = || self.voting().filter(|member| member.id != id.0);
        let started = rest().filter(|member| is_started(member)).count();
        if started < quorum(rest().count()) {
            return Err(EtcdError::MemberNotEnoughStarted);
        }
        // Differs from etcd: even a dead member cannot be removed if the rest have no active
        // quorum.
        let voters = self.voters.iter().filter(|voter| **voter != id);
        let active = voters.clone().filter(|voter| self.is_active(**voter)).count();
        if active < quorum(voters.count()) {
            return Err(EtcdError::Unhealthy);
        }
        if self.member(id).is_none() || !self.is_active(id) {
            // It is unknown or down, so no active quorum depends on it.
            return Ok(());
        }
        if self.healthy_voters().saturating_sub(1) < 1 + self.voting().count().saturating_sub(1) / 2
        {
            return Err(EtcdError::Unhealthy);
        }
        Ok(())
    }

    /// Validates `MemberPromote`.
    pub(crate) fn check_promote(&self, id: MemberId) -> CheckResult {
        let Some(member) = self.member(id) else { return Err(EtcdError::MemberNotFound) };
        let matched = if id == self.leader {
            self.last_index
        } else {
            self.matched.get(&id).copied().unwrap_or(0)
        };
        // 90 percent, without floating point.
        if u128::from(matched) * 10 < u128::from(self.last_index) * 9 {
            return Err(EtcdError::LearnerNotReady);
        }
        if self.strict {
            let started = 1 + self.voting().filter(|member| is_started(member)).count();
            if started < quorum(1 + self.voting().count()) {
                return Err(EtcdError::MemberNotEnoughStarted);
            }
        }
        if member.is_learner { Ok(()) } else { Err(EtcdError::MemberNotLearner) }
    }

    /// Validates `MemberUpdate`.
    pub(crate) fn check_update(&self, id: MemberId, peer_urls: &[String]) -> CheckResult {
        if self.member(id).is_none() {
            return Err(EtcdError::MemberNotFound);
        }
        self.check_urls(id, peer_urls)
    }

    /// Rejects URLs used by any member but `except`.
    fn check_urls(&self, except: MemberId, peer_urls: &[String]) -> CheckResult {
        let others = self.members.iter().filter(|member| member.id != except.0);
        let mut in_use = others.flat_map(|member| &member.peer_urls);
        if in_use.any(|url| peer_urls.contains(url)) {
            return Err(EtcdError::PeerUrlExist);
        }
        Ok(())
    }

    fn is_ready_to_add(&self) -> bool {
        let voting = self.voting().count() + 1;
        let started = self.voting().filter(|member| is_started(member)).count();
        // A single member may add a second: that is how a cluster is rebuilt.
        (started == 1 && voting == 2) || started >= quorum(voting)
    }

    fn voting(&self) -> impl Iterator<Item = &MemberAttributes> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    fn is_active(&self, id: MemberId) -> bool {
        id == self.leader || self.connected.contains_key(&id)
    }

    /// The number of voting members connected for at least `HEALTH_INTERVAL`.
    fn healthy_voters(&self) -> usize {
        let long_enough = |connected: &Duration| *connected >= HEALTH_INTERVAL;
        let is_healthy =
            |id: MemberId| id == self.leader || self.connected.get(&id).is_some_and(long_enough);
        self.voting().filter(|member| is_healthy(MemberId(member.id))).count()
    }
}

fn is_started(member: &MemberAttributes) -> bool {
    !member.name.is_empty()
}

fn quorum(members: usize) -> usize {
    members / 2 + 1
}

/// Validates and sorts peer URLs as etcd does.
pub(crate) fn peer_urls(given: &[String]) -> Result<Vec<String>, EtcdError> {
    let mut urls = Vec::with_capacity(given.len());
    for url in given {
        let url = url.trim();
        if !is_peer_url(url) {
            return Err(EtcdError::MemberBadUrls);
        }
        urls.push(url.to_owned());
    }
    urls.sort();
    if urls.is_empty() { Err(EtcdError::MemberBadUrls) } else { Ok(urls) }
}

fn is_peer_url(url: &str) -> bool {
    let Some((scheme, rest)) = url.split_once("://") else { return false };
    match scheme {
        "unix" | "unixs" => !rest.is_empty(),
        "http" | "https" => {
            let host = rest.rsplit_once('@').map_or(rest, |(_, host)| host);
            let clean = |c: char| !c.is_whitespace() && !c.is_control() && !"/?#<>\"".contains(c);
            let Some((name, port)) = host.rsplit_once(':') else { return false };
            let bare = name.strip_prefix('[').and_then(|name| name.strip_suffix(']'));
            // A colon in the host is allowed only in a bracketed IPv6 address.
            (bare.is_some() || !name.contains(':')) && host.chars().all(clean) && is_port(port)
        }
        _ => false,
    }
}

fn is_port(text: &str) -> bool {
    text.len() <= 5 && text.parse::<u16>().is_ok()
}

#[cfg(test)]
mod tests;

//! Identifies the author of a write, and groups the writes of one command into an action.
//!
//! kubectl names its session in a header. Other clients are identified by their connection.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

use kijabi_common::clock::{self, Instant};
use kijabi_common::rng;
use kijabi_history::Author;
use parking_lot::Mutex;

use super::automatic::is_automatic;
use super::origin::{Origin, is_command};
use crate::base::exchange::ApiRequest;
use crate::base::limits::{ACTION_PAUSE, ACTION_TIME_MAX, ACTIONS_MAX, HISTORY_CLIENT_BYTES_MAX};

#[derive(Debug)]
struct Action {
    /// In hexadecimal: the second of its start, and three random bytes.
    id: String,
    began: Instant,
    last: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct Authors {
    hasher: RandomState,
    actions: Mutex<HashMap<u64, Action>>,
}

impl Authors {
    /// The author of this request's writes, or `None` if none of them is recorded.
    pub(crate) fn of(&self, request: &ApiRequest) -> Option<Author> {
        let ApiRequest { user, info, headers, warnings, .. } = request;
        if info.is_read_only()
            || (&*info.api_group, &*info.resource) == ("coordination.k8s.io", "leases")
        {
            return None;
        }
        let agent = headers.get(http::header::USER_AGENT).and_then(|agent| agent.to_str().ok());
        // Such a header is ASCII, so any length ends at a character.
        let program = agent.unwrap_or_default().split(' ').next().unwrap_or_default();
        let program = &program[..program.len().min(HISTORY_CLIENT_BYTES_MAX)];
        let mut author = Author {
            time: 0,
            user: user.name.clone(),
            client: program.to_owned(),
            verb: info.verb.to_owned(),
            subresource: info.subresource.clone(),
        };
        let (caller, mut action) = (warnings.caller(), String::new());
        let impersonator = caller.impersonator.as_deref().unwrap_or_default();
        if info.subresource != "status" && !is_automatic(&author) {
            let run = headers.get("kubectl-session").ok_or(caller.address);
            let client = self.hasher.hash_one((&user.name, impersonator, program, run));
            action = self.action(client, run.is_ok() || is_command(program));
        }
        if !(action.is_empty() && impersonator.is_empty()) {
            author.client = Origin { program, action: &action, impersonator }.encode();
        }
        Some(author)
    }

    fn action(&self, client: u64, may_pause: bool) -> String {
        let (mut actions, now) = (self.actions.lock(), clock::now());
        if let Some(action) = actions.get_mut(&client)
            && now - action.began < ACTION_TIME_MAX
            && (may_pause || now - action.last < ACTION_PAUSE)
        {
            action.last = now;
            return action.id.clone();
        }
        if actions.len() >= ACTIONS_MAX {
            let mut times: Vec<_> = actions.values().map(|action| action.last).collect();
            let median = *times.select_nth_unstable(ACTIONS_MAX / 2).1;
            actions.retain(|_, action| action.last > median);
        }
        let mut random = [0; 4];
        rng::fill(&mut random[1..]);
        let id = format!("{:08x}{:06x}", clock::wall_ms() / 1_000, u32::from_be_bytes(random));
        actions.insert(client, Action { id: id.clone(), began: now, last: now });
        id
    }
}

/// A time before the first write of an action, with a minute for a clock that was corrected.
pub(super) fn start_of(action: &str) -> Option<u64> {
    let second = u64::from_str_radix(action.get(..8)?, 16).ok()?;
    Some(second.saturating_sub(60) * 1_000)
}

//! The parameters that select changes by their author and operation.

use kijabi_history::{Author, Found, Operation};

use super::automatic::{is_automatic, is_manual};
use super::origin::Origin;
use crate::base::request::RequestInfo;
use crate::base::status::ApiError;
use crate::base::user::User;

const OMISSIONS: [&str; 5] = ["status", "events", "automatic", "programs", "edits"];

/// An empty string matches everything.
pub(super) struct ChangeFilter {
    pub(super) user: String,
    pub(super) action: String,
    omitted: [bool; OMISSIONS.len()],
}

impl ChangeFilter {
    pub(super) fn of(info: &RequestInfo, reader: &User) -> Result<Self, ApiError> {
        let given = |name| info.query.get(name).unwrap_or_default();
        let omit: Vec<&str> = given("omit").split(',').filter(|it| !it.is_empty()).collect();
        if let Some(other) = omit.iter().find(|it| !OMISSIONS.contains(it)) {
            let why = format!("omit takes {}, not {other:?}", OMISSIONS.join(", "));
            return Err(ApiError::bad_request(why));
        }
        Ok(Self {
            user: if info.query.flag("mine") { &reader.name } else { given("user") }.to_owned(),
            action: given("action").to_owned(),
            omitted: OMISSIONS.map(|it| omit.contains(&it)),
        })
    }

    pub(super) fn passes(&self, change: &Found) -> bool {
        let [status, events, automatic, programs, edits] = self.omitted;
        let is_deletion = is_deletion(change);
        if events && change.id.resource == "events" {
            return false;
        }
        let Some(author) = &change.author else {
            return self.user.is_empty()
                && self.action.is_empty()
                && !programs
                && (is_deletion || !edits);
        };
        let origin = Origin::of(author);
        let is_omitted = status && author.subresource == "status" && !is_deletion
            || automatic && is_automatic(author)
            || programs && !is_manual(author)
            || edits && !is_deletion;
        !is_omitted
            && ["", &author.user, origin.impersonator].contains(&self.user.as_str())
            && ["", origin.action].contains(&self.action.as_str())
    }
}

/// Whether a change removed its object, or asked for that.
pub(super) fn is_deletion(change: &Found) -> bool {
    let asks = |it: &Author| it.verb.starts_with("delete") || it.subresource == "eviction";
    change.operation == Operation::Deleted || change.author.as_ref().is_some_and(asks)
}

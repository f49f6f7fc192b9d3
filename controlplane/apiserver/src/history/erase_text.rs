//! Erases the past of every object that ever had a text, and the kept Secrets that have it.
//!
//! The text comes in the request's body, because URLs are logged.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kijabi_common::clock;
use kijabi_history::{Error, History, ObjectId, Position, Query, State};
use serde_json::{Value, json};

use super::content::{SECRETS, object_of};
use super::routes::{GROUP, HistoryRoutes, permission, query, resource_name};
use super::{HistoryReader, Visibility, erase};
use crate::base::limits::{HISTORY_CHANGES_MAX, HISTORY_SEARCH_TIME, HISTORY_TEXT_BYTES};
use crate::base::request::RequestInfo;
use crate::base::status::ApiError;
use crate::base::user::User;

#[derive(Default)]
struct Matches {
    past: BTreeSet<ObjectId>,
    /// Searched with the last page only.
    present: Vec<ObjectId>,
    next: Option<Position>,
}

impl HistoryRoutes {
    pub(super) async fn erase_text(
        &self,
        reader: &HistoryReader,
        user: &User,
        info: &RequestInfo,
        text: &str,
    ) -> Result<Value, ApiError> {
        let scope = self.subject(info)?;
        if !HISTORY_TEXT_BYTES.contains(&text.len()) || !scope.resource.is_empty() {
            let (least, most) = HISTORY_TEXT_BYTES.into_inner();
            let why = format!("erasing a text takes {least} to {most} bytes, and no resource");
            return Err(ApiError::bad_request(why));
        }
        let mut query = query(info, &scope)?;
        let view = reader.read().await?;
        let mut visibility = Visibility::new(reader, &view, &self.authorizer, user);
        // The response confirms guesses, so it requires permission to read everything in scope.
        let permissions = [("delete", GROUP, "changes"), ("list", "*", "*")]
            .map(|(verb, group, resource)| permission(verb, group, resource, &scope.namespace, ""));
        for needed in &permissions {
            self.authorizer.authorize(user, needed).await?;
            query.since = query.since.max(visibility.since(needed).await?.unwrap_or(0));
        }
        let (wanted, since) = (text.to_owned(), query.since);
        let found = view.with(move |history| search(history, query, &wanted)).await?;
        let past = Vec::from_iter(found.past);
        erase::mark_all(reader, &past).await?;
        reader.read().await?;
        let mut emptied = 0;
        if let Some(trash) = reader.trash.get().filter(|_| found.next.is_none()) {
            for item in trash.list(SECRETS, &scope.namespace).await? {
                if item.label.time >= since
                    && trash.open(&item).await.is_ok_and(|it| has(&it, text))
                {
                    trash.remove(&item).await?;
                    emptied += 1;
                }
            }
        }
        let (catalogue, mut erased) = (self.registry.catalogue(), BTreeMap::<_, usize>::new());
        for id in &past {
            *erased.entry(resource_name(&catalogue, id)).or_default() += 1;
        }
        let holders = found
            .present
            .iter()
            .map(|id| [resource_name(&catalogue, id), id.namespace.clone(), id.name.clone()]);
        let next = found.next.map(|at| format!("{}-{}", at.time, at.revision));
        Ok(
            json!({"erased": erased, "trash": emptied, "holders": holders.collect::<Vec<_>>(), "continue": next}),
        )
    }
}

fn search(history: &History, query: Query, text: &str) -> Result<Matches, Error> {
    let (mut query, mut found) = (Query { with_states: true, ..query }, Matches::default());
    let matches = |id: &ObjectId, state: Option<&State>| {
        state.and_then(|state| object_of(id, state)).is_some_and(|object| has(&object, text))
    };
    let deadline = clock::now() + HISTORY_SEARCH_TIME;
    loop {
        let page = history.changes(&query, &mut |id| !found.past.contains(id))?;
        // Every state but the present one is the earlier side of a change.
        let with_text = page.found.into_iter().filter(|it| matches(&it.id, it.before.as_ref()));
        found.past.extend(with_text.map(|it| it.id));
        match page.next {
            Some(next) if clock::now() < deadline && found.past.len() < HISTORY_CHANGES_MAX => {
                query.before = next;
            }
            None => break,
            next => return Ok(Matches { next, ..found }),
        }
    }
    history.visit_known(query.namespace.as_deref(), &|_| true, &mut |known| {
        if matches(&known.id, known.current.as_ref()) {
            found.present.push(known.id);
        }
    })?;
    Ok(found)
}

/// Whether a key or a string has the text: as it is, in base64, or in JSON such as kubectl's annotation.
fn has(value: &Value, text: &str) -> bool {
    match value {
        Value::String(own) => {
            own.contains(text)
                || STANDARD.decode(own).is_ok_and(|it| String::from_utf8_lossy(&it).contains(text))
                || own.starts_with('{') && serde_json::from_str(own).is_ok_and(|it| has(&it, text))
        }
        Value::Array(items) => items.iter().any(|item| has(item, text)),
        Value::Object(map) => map.iter().any(|(key, value)| key.contains(text) || has(value, text)),
        _ => false,
    }
}

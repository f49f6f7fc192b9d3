//! Reads the objects of a list from the history.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::future::BoxFuture;
use kijabi_history::{Error, History, ObjectId, Past};
use kijabi_kinds::kind::KindRef;

use super::list::Page;
use crate::backend::cache::{Collector, Entry, Selection, Source};
use crate::backend::storage::{Record, Revision};
use crate::base::exchange::Warnings;
use crate::base::limits::LIST_READ_BYTES;
use crate::base::status::ApiError;
use crate::endpoints::negotiate::ListMeta;
use crate::history::{HistoryView, key_of};

/// The selected objects at one time.
#[derive(Clone)]
pub(super) struct PastObjects {
    pub(super) view: HistoryView,
    pub(super) kind: KindRef,
    /// `None` for all namespaces.
    pub(super) namespace: Option<String>,
    /// The only name that may be returned, unless it is empty.
    pub(super) name: String,
    pub(super) selection: Selection,
    pub(super) at: u64,
}

impl PastObjects {
    /// The page that `token` asks for. A limit of 0 is none.
    pub(super) async fn page(
        self,
        token: &str,
        limit: usize,
        warnings: Warnings,
    ) -> Result<Page, ApiError> {
        let after = read_token(token)?;
        let view = self.view.clone();
        let read = view.with(move |history| {
            let mut found = Collector::default();
            let mut meta = ListMeta { revision: Revision(1), ..ListMeta::default() };
            self.visit(history, after.as_deref(), &warnings, |entry, is_uncertain| {
                if let Some(last) = found.last().filter(|_| found.count() == limit) {
                    meta.next = URL_SAFE_NO_PAD.encode(&*last.place);
                    return false;
                }
                if is_uncertain {
                    let place = &entry.place;
                    warnings.add(format!(
                        "changes of {place} are missing around that time: this is an earlier state"
                    ));
                }
                meta.revision = meta.revision.max(entry.revision);
                found.push(Arc::new(entry));
                true
            })?;
            Ok(Page { entries: found.finish(Arc::new(self)), meta })
        });
        read.await
    }

    /// Passes each object after the place `after` to `each`, and whether changes of it are missing,
    /// until that returns false.
    fn visit(
        &self,
        history: &History,
        after: Option<&str>,
        warnings: &Warnings,
        mut each: impl FnMut(Entry, bool) -> bool,
    ) -> Result<(), Error> {
        let Self { kind, name, at, .. } = self;
        let mut parts: Vec<&str> = vec![kind.storage_prefix];
        if let Some(namespace) = &self.namespace {
            parts.push(namespace);
            parts.extend(Some(name.as_str()).filter(|name| !name.is_empty()));
        }
        let after = after.map(|place| {
            let (namespace, name) = place.split_once('/').unwrap_or(("", place));
            let resource = kind.storage_prefix.into();
            ObjectId { resource, namespace: namespace.into(), name: name.into() }
        });
        history.visit_at(&parts, after.as_ref(), *at, &mut |Past { id, state, is_uncertain }| {
            if !name.is_empty() && id.name != *name {
                return true;
            }
            if history.begins_in(&id.namespace) > *at {
                let namespace = &id.namespace;
                warnings
                    .add(format!("namespace {namespace} is left out: its history begins later"));
                return true;
            }
            let (key, revision) = (key_of(&id), Revision(state.revision));
            let place =
                if kind.namespaced { format!("{}/{}", id.namespace, id.name) } else { id.name };
            let record =
                Record { key, value: state.object.into(), revision, lease: 0, is_stale: false };
            let Ok(entry) = Entry::read(kind, &place, &record) else {
                warnings.add(format!("{place} is left out: it cannot be decrypted"));
                return true;
            };
            !self.selection.matches(&entry) || each(entry, is_uncertain)
        })
    }
}

impl Source for PastObjects {
    fn after<'a>(&'a self, place: &'a str) -> BoxFuture<'a, Result<Vec<Arc<Entry>>, ApiError>> {
        let (objects, place) = (self.clone(), place.to_owned());
        Box::pin(self.view.with(move |history| {
            let (mut entries, mut bytes) = (Vec::new(), 0);
            objects.visit(history, Some(&place), &Warnings::default(), |entry, _| {
                bytes += entry.encoded.bytes().len();
                entries.push(Arc::new(entry));
                bytes < LIST_READ_BYTES
            })?;
            Ok(entries)
        }))
    }
}

/// The place of the last object of the page before.
fn read_token(token: &str) -> Result<Option<String>, ApiError> {
    if token.is_empty() {
        return Ok(None);
    }
    let place = URL_SAFE_NO_PAD.decode(token).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let place = place.filter(|place| !place.contains('\0'));
    place.map(Some).ok_or_else(|| ApiError::bad_request("invalid continue token"))
}

//! LIST with `resourceVersion`, `limit` and `continue`, from the watch cache or else the store.
//!
//! A continue token pins the first page's revision, and expires when the store compacts it.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kijabi_kinds::kind::Kind;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::options::{ListOptions, Match, resource_version};
use super::{Call, Handlers, converted_fields, network_view};
use crate::backend::cache::{Entry, HistoricalPage, Listing, StoredPage, WatchCache};
use crate::backend::registry::Registry;
use crate::backend::storage::{Client, KeyRange, Revision, StoreError};
use crate::base::exchange::Response;
use crate::base::limits::CONVERSION_BATCH_BYTES;
use crate::base::offload;
use crate::base::status::ApiError;
use crate::base::turn::Turn;
use crate::endpoints::negotiate::{Items, ListMeta, Shape};

const TOKEN_VERSION: &str = "meta.k8s.io/v1";
const INVALID_TOKEN: &str = "invalid continue token";

/// One page of a list.
pub(super) struct Page {
    pub(super) entries: Listing,
    pub(super) meta: ListMeta,
}

/// A decoded continue token.
#[derive(Debug, Serialize, Deserialize)]
struct Token {
    #[serde(rename = "v", default)]
    version: String,
    #[serde(rename = "rv", default)]
    revision: i64,
    #[serde(default)]
    start: String,
}

impl Handlers {
    pub(super) async fn list(&self, call: &Call) -> Result<Response, ApiError> {
        let options = ListOptions::parse(&call.kind, &call.namespace, &call.info.query, false)?;
        if let Some(version) = call.info.query.get("changedAfter") {
            return Box::pin(self.list_changed(call, options, resource_version(version)?)).await;
        }
        let Page { entries, meta } = self.page(&call.kind, &options).await?;
        let items = if let Some(reduce) = network_view::requested(call) {
            Items::Cached(entries, reduce)
        } else if call.kind.is_storage_form() {
            Items::cached(entries)
        } else {
            self.stored_items(self.convertible(&call.kind, &options, entries).await?)
        };
        call.output.send_list(&call.kind, &meta, items).await
    }

    /// The stored metadata of the objects that were written after `version`, in one page. No
    /// conversion webhook is asked.
    // Differs from Kubernetes: it ignores the parameter, and lists all objects.
    async fn list_changed(
        &self,
        call: &Call,
        mut options: ListOptions,
        version: Revision,
    ) -> Result<Response, ApiError> {
        let form = call.output.form;
        if !matches!(form.shape, Shape::MetadataList(_)) || !options.converted_fields.is_empty() {
            let text = "changedAfter needs a PartialObjectMetadataList, and no field selector \
                that depends on a conversion";
            return Err(ApiError::bad_request(text));
        }
        options.limit = 0;
        let Page { mut entries, meta } = self.page(&call.kind, &options).await?;
        // A version from the future is from before a restore, and says nothing.
        let is_changed = |entry: &Entry| entry.revision > version || version > meta.revision;
        let verdicts = entries.map(is_changed).await?;
        entries.retain(verdicts);
        call.output.send_list(&call.kind, &meta, Items::cached(entries)).await
    }

    /// The entries that the field selector selects after a webhook's conversion. All are converted
    /// before the response begins, so that a failure gets a Status. Only the cache of conversions
    /// keeps the results.
    pub(super) async fn convertible(
        &self,
        kind: &Kind,
        options: &ListOptions,
        mut entries: Listing,
    ) -> Result<Listing, ApiError> {
        if !Registry::needs_webhook(kind) {
            return Ok(entries);
        }
        let (mut rest, mut verdicts, mut turn) = (entries.clone(), Vec::new(), Turn::begin());
        let select = |it: &Value| converted_fields::select(kind, &options.converted_fields, it);
        while !rest.is_empty() {
            turn.yield_if_over().await;
            let batch = rest.next_batch(CONVERSION_BATCH_BYTES).await?;
            let objects = self.registry().all_to_served(kind, &batch).await?;
            verdicts.extend(objects.iter().map(select));
        }
        entries.retain(verdicts);
        Ok(entries)
    }

    /// Items that are converted as they are sent.
    pub(super) fn stored_items(&self, entries: Listing) -> Items {
        Items::Stored(entries, self.0.registry.clone())
    }

    /// The requested page, in the storage version.
    pub(super) async fn page(&self, kind: &Kind, options: &ListOptions) -> Result<Page, ApiError> {
        let cache = self.registry().cache(kind)?;
        let cache = &cache;
        let store = StoreList { client: self.registry().client(), cache, options };
        if !options.continue_token.is_empty() {
            return store.continued().await;
        }
        let exact = match options.version_match {
            Some(Match::Exact) => true,
            Some(Match::NotOlderThan) => false,
            // Without a match, a limit makes a version exact, as it always has.
            None => options.limit > 0,
        };
        match options.resource_version {
            Some(version) if exact && version > Revision(0) => return store.exact(version).await,
            version if !cache.serves_reads() => return store.not_older_than(version).await,
            Some(version) => cache.wait_fresh(version).await?,
            None => {
                if !cache.wait_consistent().await? {
                    return store.current().await;
                }
            }
        }
        // A term takes about as long for an object as a byte takes to decode.
        let terms =
            options.selection.labels.requirements.len() + options.selection.fields.terms.len();
        offload::before_read(terms.saturating_sub(1) * cache.len()).await;
        let page = first_page(cache, options);
        if cache.is_closed() { store.current().await } else { page }
    }
}

/// The first page of a snapshot of the cache.
fn first_page(cache: &WatchCache, options: &ListOptions) -> Result<Page, ApiError> {
    let snapshot = cache.snapshot(&options.selection)?;
    let mut entries = snapshot.entries;
    let mut meta = ListMeta { revision: snapshot.revision, ..ListMeta::default() };
    // `resourceVersion=0` ignores the limit, since the list is already in memory.
    let limit = if options.resource_version == Some(Revision(0)) { 0 } else { options.limit };
    if limit > 0 && entries.len() > limit {
        if options.is_unfiltered() {
            meta.remaining = i64::try_from(entries.len() - limit).ok();
        }
        entries.truncate(limit);
        meta.next = entries
            .last()
            .map_or_else(String::new, |last| token_after(options, last, meta.revision));
    }
    Ok(Page { entries: entries.into(), meta })
}

/// The token for the page after `last`; its start is relative to what is listed.
fn token_after(options: &ListOptions, last: &Entry, at: Revision) -> String {
    let place = match options.selection.namespace.as_str() {
        "" => &*last.place,
        _ => last.name(),
    };
    let token =
        Token { version: TOKEN_VERSION.into(), revision: at.0, start: format!("{place}\0") };
    let text = serde_json::to_vec(&token).expect("a token is plain text and a number");
    URL_SAFE_NO_PAD.encode(text)
}

fn read_token(text: &str) -> Result<Token, ApiError> {
    let bad = |why: String| ApiError::bad_request(format!("{INVALID_TOKEN}: {why}"));
    let bytes = URL_SAFE_NO_PAD
        .decode(text.trim_end_matches('='))
        .map_err(|error| bad(format!("continue key is not valid: {error}")))?;
    // The text of the error is Go's, which the codec has.
    if let Err(why) = kijabi_model::codec::json::parse(&bytes) {
        return Err(bad(format!("continue key is not valid: {why}")));
    }
    let token: Token = serde_json::from_slice(&bytes)
        .map_err(|error| bad(format!("continue key is not valid: {error}")))?;
    if token.version != TOKEN_VERSION {
        let why = format!("server does not recognize this encoded version {:?}", token.version);
        return Err(bad(format!("continue key is not valid: {why}")));
    }
    let clean = !token.start.starts_with('/') && !token.start.split('/').any(|part| part == "..");
    if token.start.is_empty() || !clean {
        let why = "continue key is not valid: encoded start key empty or outside of the prefix";
        return Err(bad(why.into()));
    }
    Ok(token)
}

/// A list that the store may have to answer.
struct StoreList<'a> {
    client: &'a Client,
    cache: &'a Arc<WatchCache>,
    options: &'a ListOptions,
}

impl StoreList<'_> {
    async fn current(&self) -> Result<Page, ApiError> {
        self.read("", None).await.map_err(ApiError::from)
    }

    async fn not_older_than(&self, version: Option<Revision>) -> Result<Page, ApiError> {
        let page = self.current().await?;
        match version.filter(|version| *version > page.meta.revision) {
            Some(asked) => Err(ApiError::resource_version_too_large(asked.0, page.meta.revision.0)),
            None => Ok(page),
        }
    }

    async fn exact(&self, version: Revision) -> Result<Page, ApiError> {
        match self.read("", Some(version)).await {
            Err(StoreError::FutureRevision) => {
                let current = self.client.current_revision(self.cache.range()).await?;
                Err(ApiError::resource_version_too_large(version.0, current.0))
            }
            Err(StoreError::Compacted) => {
                Err(ApiError::expired("The resourceVersion for the provided list is too old."))
            }
            other => Ok(other?),
        }
    }

    async fn continued(&self) -> Result<Page, ApiError> {
        let token = read_token(&self.options.continue_token)?;
        if self.options.resource_version.is_some_and(|version| version > Revision(0)) {
            let text = "specifying resource version is not allowed when using continue";
            return Err(ApiError::bad_request(text));
        }
        // A negative revision continues at the current one, inconsistently.
        let at = (token.revision >= 0).then_some(Revision(token.revision));
        match self.read(&token.start, at).await {
            Err(StoreError::Compacted) => Err(offer_inconsistent(&token.start)),
            other => Ok(other?),
        }
    }

    /// Reads until the limit is full or the range ends.
    async fn read(&self, start: &str, at: Option<Revision>) -> Result<Page, StoreError> {
        let selection = &self.options.selection;
        let range = KeyRange::resource(self.cache.kind().storage_prefix, &selection.namespace)?;
        let limit = if self.options.limit == 0 { usize::MAX } else { self.options.limit };
        let at = at.filter(|at| *at > Revision(0));
        if let Some(at) = at
            && let Some(HistoricalPage { entries, behind }) =
                self.cache.page_at(at, selection, start, limit)
        {
            self.client.check_not_compacted(&range, at).await?;
            let meta = self.meta(entries.last(), at, behind as i64);
            return Ok(Page { entries: entries.into(), meta });
        }
        let StoredPage { entries, last, revision, behind } =
            self.cache.page_from_store((range, selection), start, at, limit).await?;
        Ok(Page { entries, meta: self.meta(last.as_ref(), revision, behind) })
    }

    /// The metadata of a page that is followed by `behind` more objects.
    fn meta(&self, last: Option<&Arc<Entry>>, revision: Revision, behind: i64) -> ListMeta {
        let Some(last) = last.filter(|_| behind > 0) else {
            return ListMeta { revision, ..ListMeta::default() };
        };
        let next = token_after(self.options, last, revision);
        ListMeta { revision, next, remaining: self.options.is_unfiltered().then_some(behind) }
    }
}

/// 410 with a token that continues at the current revision.
fn offer_inconsistent(start: &str) -> ApiError {
    let token = Token { version: TOKEN_VERSION.into(), revision: -1, start: start.into() };
    let text = serde_json::to_vec(&token).expect("a token is plain text and a number");
    ApiError::expired(
        "The provided continue parameter is too old to display a consistent list result. You \
         can start a new list without the continue parameter, or use the continue token in \
         this response to retrieve the remainder of the results. Continuing with the provided \
         token results in an inconsistent list - objects that were created, modified, or \
         deleted between the time the first chunk was returned and now may show up in the list.",
    )
    .with_continue(URL_SAFE_NO_PAD.encode(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_that_were_not_given_out_are_refused() {
        let token = |text: &str| URL_SAFE_NO_PAD.encode(text);
        for (text, want) in [
            (
                "nonsense".into(),
                "invalid continue token: continue key is not valid: invalid character '\\x9e' looking for beginning of value",
            ),
            (
                token(r#"{"v":"x","rv":1,"start":"a"}"#),
                "invalid continue token: continue key is not valid: server does not recognize this encoded version \"x\"",
            ),
            (
                token(r#"{"v":"meta.k8s.io/v1","rv":1,"start":"../secrets/a"}"#),
                "invalid continue token: continue key is not valid: encoded start key empty or outside of the prefix",
            ),
        ] {
            assert_eq!(read_token(&text).unwrap_err().to_string(), want);
        }
        let good = token(r#"{"v":"meta.k8s.io/v1","rv":7,"start":"g/a\u0000"}"#);
        let read = read_token(&good).unwrap();
        assert_eq!((read.revision, read.start.as_str()), (7, "g/a\0"));
    }
}

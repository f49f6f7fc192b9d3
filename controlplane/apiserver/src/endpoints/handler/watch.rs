//! Opens a watch according to `resourceVersion` and `sendInitialEvents`.
//!
//! Without a version it starts with a consistent snapshot, with 0 with the cached one, and
//! otherwise with the changes after that version.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use http::StatusCode;
use kijabi_common::{clock, rng};
use kijabi_model::selector::FieldTerm;
use kijabi_net::shares::{Shares, Slot};

use super::options::ListOptions;
use super::watch_frame::EventWriter;
use super::watch_stream::{Source, WatchStream};
use super::{Call, Handlers, network_view};
use crate::backend::cache::{Start, WatchCache};
use crate::backend::storage::Revision;
use crate::base::exchange::{self, Response};
use crate::base::limits::{WATCH_SECONDS_MAX, WATCH_SECONDS_MIN, WATCHES_MAX};
use crate::base::status::ApiError;
use crate::base::streamed::{self, Collection};
use crate::base::user::{MASTERS, SERVICE_ACCOUNT_PREFIX, User};
use crate::endpoints::negotiate::{Format, Shape};

const STREAM_FORMATS: &[&str] =
    &["application/json;stream=watch", "application/vnd.kubernetes.protobuf;stream=watch"];

pub(super) fn slots() -> Arc<Shares<String>> {
    Shares::new(WATCHES_MAX)
}

impl Handlers {
    /// The service accounts of a namespace count as one user, because its owner can create more.
    pub(super) fn watch_slot(&self, user: &User) -> Result<Option<Slot<String>>, ApiError> {
        if user.is_in(MASTERS) {
            return Ok(None);
        }
        let holder = match user.service_account() {
            Some((namespace, _)) => format!("{SERVICE_ACCOUNT_PREFIX}{namespace}"),
            None => user.name.clone(),
        };
        let refused = || ApiError::too_many_requests("too many open watches for this user", 5);
        self.0.watches.take(holder).map(Some).ok_or_else(refused)
    }

    pub(super) async fn watch(&self, call: &Call) -> Result<Response, ApiError> {
        let mut options = ListOptions::parse(&call.kind, &call.namespace, &call.info.query, true)?;
        // Only the authorized name, from the path (`/watch/pods/p`) or the field selector, may be
        // returned.
        if !call.info.name.is_empty() {
            options.selection.fields.terms.push(FieldTerm {
                field: "metadata.name".into(),
                value: call.info.name.clone(),
                negated: false,
            });
        }
        let content_type = content_type(call)?;
        let slot = self.watch_slot(&call.user)?;
        let cache = self.registry().cache(&call.kind)?;
        let start = start(&cache, &options).await?;
        let shared = network_view::requested(call).and_then(|reduce| {
            let Start::After(cursor) = start else { return None };
            self.0.broadcasts.subscribe(&cache, (&options.selection, reduce), cursor)
        });
        let source = match shared {
            Some(subscription) => Source::Shared(subscription),
            None => Source::Own(cache.watch(start, options.selection.clone())?),
        };
        let seconds = options
            .timeout_seconds
            .unwrap_or_else(|| WATCH_SECONDS_MIN + rng::below(WATCH_SECONDS_MIN));
        let deadline = clock::now() + Duration::from_secs(seconds.min(WATCH_SECONDS_MAX));
        let marks_initial_end = options.send_initial_events == Some(true) && options.bookmarks;
        let writer = EventWriter::new(call.kind.clone(), call.output.clone());
        let mut response = exchange::with_type(StatusCode::OK, content_type, "");
        let unsent = (start == Start::Existing).then(|| Collection::mark(&mut response));
        let stream = WatchStream::new(self.0.registry.clone(), source, writer, deadline)
            .with_converted_fields(options.converted_fields)
            .with_bookmarks(options.bookmarks)
            .with_initial_events(unsent, marks_initial_end);
        // The closure owns the slot for as long as the body lives.
        let pieces = stream.into_parts().inspect(move |_| {
            let _ = &slot;
        });
        Ok(response.map(|_| streamed::body(pieces)))
    }
}

/// The media type of a watch's events.
pub(super) fn content_type(call: &Call) -> Result<&'static str, ApiError> {
    let form = call.output.form;
    match form.format {
        Format::Yaml => Err(ApiError::not_acceptable_types(STREAM_FORMATS)),
        _ if matches!(form.shape, Shape::MetadataList(_)) => Err(ApiError::not_acceptable()),
        Format::Json => Ok("application/json"),
        Format::Protobuf => Ok("application/vnd.kubernetes.protobuf;stream=watch"),
    }
}

async fn start(cache: &WatchCache, options: &ListOptions) -> Result<Start, ApiError> {
    let fresh = |version: Option<Revision>| async move {
        match version {
            Some(version) => cache.wait_fresh(version).await,
            None => cache.wait_latest().await,
        }
    };
    let version = options.resource_version;
    match options.send_initial_events {
        Some(true) => {
            fresh(version).await?;
            Ok(Start::Existing)
        }
        None if version.is_none_or(|version| version == Revision(0)) => {
            fresh(version).await?;
            Ok(Start::Existing)
        }
        Some(false) if version.is_none_or(|version| version == Revision(0)) => {
            fresh(version).await?;
            Ok(Start::Now)
        }
        _ => {
            cache.wait_fresh(Revision(0)).await?;
            Ok(Start::After(version.unwrap_or_default()))
        }
    }
}

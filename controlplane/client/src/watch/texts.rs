//! Lists and watches a collection, and yields each object as the JSON text that the server sent.
//!
//! It does what kube's `watcher` does, once for all kinds. That one is compiled for each kind, with a
//! second decoder of the kind, and a single object that cannot be decoded fails a whole list.

use std::ops::{Deref, Range};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{AsyncBufRead, AsyncBufReadExt as _, StreamExt as _, stream};
use kube::Client;
use kube::api::{ListParams, VersionMatch, WatchParams};
use kube::core::{Request, Status, request};
use kube::runtime::watcher::{Config, Error, Event, ListSemantic};
use serde::Deserialize;

use crate::json::{items, member, members};
use crate::limits::{LIST_PAGE_OBJECTS, WATCH_SECONDS, WATCH_SILENCE_MARGIN};

/// The raw JSON of one object, as a slice of a list page or watch event.
#[derive(Clone, Debug)]
pub struct Text {
    whole: Arc<String>,
    part: Range<usize>,
}

/// The collection to list and watch.
#[derive(Clone, Debug)]
pub struct Collection {
    /// Its URL path, such as `/api/v1/pods`. A query is added to each request.
    pub path: String,
    /// Selectors and timeouts. The initial state always comes from a paginated list.
    pub config: Config,
    /// Whether only the objects' metadata is asked for.
    pub is_metadata_only: bool,
}

/// Which objects a stream yields.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Yield {
    All,
    /// Only as many as are needed to resume the watch.
    Few,
}

enum State {
    Unlisted,
    /// The rest of a page, and what follows it.
    Listing(std::vec::IntoIter<Text>, Next),
    /// Holds the last object, bookmark or list, from whose resource version the watch resumes.
    Listed(Last),
    Watching(Last, Pin<Box<dyn AsyncBufRead + Send>>),
}

enum Next {
    Page(Option<String>),
    Watch(String),
}

/// The version of an object is read only if the watch has to be opened again.
enum Last {
    Version(String),
    Object(Text),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    resource_version: Option<String>,
    r#continue: Option<String>,
}

#[derive(Deserialize)]
struct Versioned {
    metadata: Metadata,
}

type Built = Result<http::Request<Vec<u8>>, request::Error>;
type Step = (Option<Result<Event<Text>, Error>>, State);

impl Deref for Text {
    type Target = str;

    fn deref(&self) -> &str {
        &self.whole[self.part.clone()]
    }
}

impl Text {
    /// `part` is a slice of `whole`.
    fn within(whole: &Arc<String>, part: &str) -> Self {
        let start = part.as_ptr().addr() - whole.as_ptr().addr();
        Self { whole: whole.clone(), part: start..start + part.len() }
    }
}

impl Last {
    fn version(self) -> Option<String> {
        match self {
            Self::Version(version) => Some(version),
            Self::Object(text) => {
                serde_json::from_str::<Versioned>(&text).ok()?.metadata.resource_version
            }
        }
        .filter(|version| !version.is_empty())
    }
}

impl Collection {
    /// Never ends. After an error it tries again as soon as it is polled.
    pub(super) fn follow(
        self,
        client: Client,
        yields: Yield,
    ) -> BoxStream<'static, Result<Event<Text>, Error>> {
        let all = stream::unfold(
            (Box::new((self, client)), State::Unlisted),
            move |(own, mut state)| async move {
                loop {
                    let event;
                    (event, state) = own.0.step(&own.1, state, yields).await;
                    if let Some(event) = event {
                        return Some((event, (own, state)));
                    }
                }
            },
        );
        all.boxed()
    }

    async fn step(&self, client: &Client, state: State, yields: Yield) -> Step {
        let listing = |next| State::Listing(Vec::new().into_iter(), next);
        match state {
            State::Unlisted => (Some(Ok(Event::Init)), listing(Next::Page(None))),
            State::Listing(mut texts, next) => match (texts.next(), next) {
                (Some(text), next) => {
                    (Some(Ok(Event::InitApply(text))), State::Listing(texts, next))
                }
                // Boxed here and below, so that an open watch holds no room for a request.
                (None, Next::Page(token)) => match Box::pin(self.page(client, token, yields)).await
                {
                    Ok(state) => (None, state),
                    Err(error) => (Some(Err(error)), State::Unlisted),
                },
                (None, Next::Watch(version)) => {
                    (Some(Ok(Event::InitDone)), State::Listed(Last::Version(version)))
                }
            },
            State::Listed(last) => match last.version() {
                Some(version) => Box::pin(self.open(client, version)).await,
                None => (Some(Err(Error::NoResourceVersion)), State::Unlisted),
            },
            State::Watching(last, lines) => self.read(last, lines, yields).await,
        }
    }

    async fn page(
        &self,
        client: &Client,
        token: Option<String>,
        yields: Yield,
    ) -> Result<State, Error> {
        let is_any = self.config.list_semantic == ListSemantic::Any && token.is_none();
        let params = ListParams {
            label_selector: self.config.label_selector.clone(),
            field_selector: self.config.field_selector.clone(),
            resource_version: is_any.then(|| "0".to_owned()),
            version_match: is_any.then_some(VersionMatch::NotOlderThan),
            limit: Some(LIST_PAGE_OBJECTS),
            continue_token: token,
            ..ListParams::default()
        };
        let request = self.request(|base| {
            if self.is_metadata_only { base.list_metadata(&params) } else { base.list(&params) }
        });
        let failed = Error::InitialListFailed;
        let request = request.map_err(kube::Error::BuildRequest).map_err(failed)?;
        let whole = Arc::new(client.request_text(request).await.map_err(failed)?);
        let (metadata, items) =
            page(&whole, yields).map_err(kube::Error::SerdeError).map_err(failed)?;
        let said = |text: Option<String>| text.filter(|text| !text.is_empty());
        let next = match (said(metadata.r#continue), said(metadata.resource_version)) {
            (Some(token), _) => Next::Page(Some(token)),
            (None, Some(version)) => Next::Watch(version),
            (None, None) => return Err(Error::NoResourceVersion),
        };
        let texts = items.into_iter().map(|item| Text::within(&whole, item));
        Ok(State::Listing(texts.collect::<Vec<_>>().into_iter(), next))
    }

    fn request(&self, build: impl FnOnce(Request) -> Built) -> Built {
        let Some((path, query)) = self.path.split_once('?') else {
            return build(Request::new(&self.path));
        };
        let mut request = build(Request::new(path))?;
        let uri = format!("{}&{query}", request.uri()).parse::<http::Uri>();
        *request.uri_mut() = uri.map_err(|error| request::Error::BuildRequest(error.into()))?;
        Ok(request)
    }

    fn seconds(&self) -> u32 {
        self.config.timeout.filter(|seconds| *seconds > 0).unwrap_or(WATCH_SECONDS)
    }

    async fn open(&self, client: &Client, version: String) -> Step {
        let params = WatchParams {
            label_selector: self.config.label_selector.clone(),
            field_selector: self.config.field_selector.clone(),
            timeout: Some(self.seconds()),
            bookmarks: self.config.bookmarks,
            send_initial_events: false,
        };
        let request = self.request(|base| {
            if self.is_metadata_only {
                base.watch_metadata(&params, &version)
            } else {
                base.watch(&params, &version)
            }
        });
        let opened = match request {
            Ok(request) => client.request_stream(request).await,
            Err(error) => Err(kube::Error::BuildRequest(error)),
        };
        let last = Last::Version(version);
        match opened {
            Ok(lines) => (None, State::Watching(last, Box::pin(lines))),
            Err(error) => {
                let state = after_error(crate::errors::code_of(&error), last);
                (Some(Err(Error::WatchStartFailed(error))), state)
            }
        }
    }

    async fn read(
        &self,
        last: Last,
        mut lines: Pin<Box<dyn AsyncBufRead + Send>>,
        yields: Yield,
    ) -> Step {
        let failed = |error, last| (Some(Err(Error::WatchFailed(error))), State::Listed(last));
        let silence = Duration::from_secs(self.seconds().into()) + WATCH_SILENCE_MARGIN;
        let mut line = String::new();
        let read = async {
            if yields == Yield::Few {
                // Skips to the last line that has begun to arrive.
                let arrived = lines.fill_buf().await?.trim_ascii_end();
                let earlier = arrived.iter().rposition(|byte| *byte == b'\n');
                lines.consume_unpin(earlier.map_or(0, |end| end + 1));
            }
            lines.read_line(&mut line).await
        };
        match tokio::time::timeout(silence, read).await {
            Ok(Err(error)) => return failed(kube::Error::ReadEvents(error), last),
            Ok(Ok(_)) if line.ends_with('\n') => {}
            // The watch has ended, perhaps within an event.
            _ => return (None, State::Listed(last)),
        }
        let line = Arc::new(line);
        let (kind, object) = match split(&line) {
            Ok(parts) => parts,
            Err(error) => return failed(kube::Error::SerdeError(error), last),
        };
        let text = Text::within(&line, object);
        let event = match kind {
            "ADDED" | "MODIFIED" => Some(Event::Apply(text.clone())),
            "DELETED" => Some(Event::Delete(text.clone())),
            "BOOKMARK" => None,
            _ => {
                let status: Status = serde_json::from_str(object).unwrap_or_default();
                let state = after_error(status.code, last);
                return (Some(Err(Error::WatchError(status.boxed()))), state);
            }
        };
        (event.map(Ok), State::Watching(Last::Object(text), lines))
    }
}

fn page(text: &str, yields: Yield) -> serde_json::Result<(Metadata, Vec<&str>)> {
    if yields == Yield::Few {
        return Ok((crate::json::metadata(text)?, Vec::new()));
    }
    let parts = members(text)?;
    Ok((serde_json::from_str(member(&parts, "metadata"))?, items(member(&parts, "items"))?))
}

/// 410 Gone means that the resource version is too old to resume from.
fn after_error(code: u16, last: Last) -> State {
    if code == 410 { State::Unlisted } else { State::Listed(last) }
}

/// The type and the object of an event. In the form that API servers write, the object is not read.
fn split(line: &str) -> serde_json::Result<(&str, &str)> {
    let usual = || {
        let (kind, rest) = line.strip_prefix(r#"{"type":""#)?.split_once('"')?;
        Some((kind, rest.strip_prefix(r#","object":"#)?.strip_suffix("}\n")?))
    };
    if let Some(parts) = usual() {
        return Ok(parts);
    }
    let parts = members(line)?;
    match member(&parts, "object") {
        "null" => Err(serde::de::Error::missing_field("object")),
        object => Ok((member(&parts, "type").trim_matches('"'), object)),
    }
}

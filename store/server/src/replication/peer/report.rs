//! Asks what runs at a peer URL, and keeps connections away from members of another history.
//!
//! Members of earlier versions neither send nor check a history's id, but they answer this request.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt as _, future};
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};
use tower::BoxError;

use super::admit::Refusal;
use super::connect::Dial;
use crate::history::{History, Origin};

/// The path on the peer port that answers with a report in JSON.
pub(crate) const PATH: &str = "/kijabi/takeover/v1";
const REPORT_BYTES_MAX: usize = 1 << 20;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a member that joins waits for the others' reports.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The report of a member whose Raft runs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Running {
    pub(crate) origin: Option<Origin>,
    /// The ids that it knows, and whether each has ever started. Empty if it cannot tell yet.
    pub(crate) members: Vec<(u64, bool)>,
    /// As its identity has it; see [`Running::history`].
    pub(crate) history_id: History,
    pub(crate) has_leader: bool,
}

impl Running {
    pub(crate) fn history(&self) -> History {
        self.history_id.or_origin(self.origin)
    }

    /// `None` if it does not list that member.
    pub(crate) fn has_started(&self, id: u64) -> Option<bool> {
        self.members.iter().find(|it| it.0 == id).map(|it| it.1)
    }
}

/// Over HTTP/1.1, which etcd's peer port speaks too.
pub(crate) async fn get(dial: &Dial, url: &str) -> io::Result<(StatusCode, Bytes)> {
    let stream = TokioIo::new(dial(url.into()).await?);
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(stream).await.map_err(io::Error::other)?;
    let asking = async move {
        let request = Request::get(PATH).header(header::HOST, "peer").body(Empty::<Bytes>::new())?;
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, REPORT_BYTES_MAX).collect().await?.to_bytes();
        Ok::<_, BoxError>((head.status, body))
    };
    match tokio::time::timeout(ANSWER_TIMEOUT, future::join(asking, connection)).await?.0 {
        Ok(answer) => Ok(answer),
        Err(error) => Err(io::Error::other(error)),
    }
}

/// `None` if something else answers there.
async fn running(dial: &Dial, url: &str) -> io::Result<Option<Running>> {
    #[derive(Deserialize)]
    enum Report {
        Running(Running),
    }
    let (_, body) = get(dial, url).await?;
    Ok(serde_json::from_slice(&body).ok().map(|Report::Running(it)| it))
}

/// One item for each URL, as the answers come.
pub(crate) fn ask_all(
    dial: &Dial,
    urls: &[String],
    limit: Duration,
) -> impl Stream<Item = Option<Running>> + Unpin + Send + use<> {
    let asked = FuturesUnordered::new();
    for url in urls {
        let (dial, url) = (Arc::clone(dial), url.clone());
        asked.push(
            async move { tokio::time::timeout(limit, running(&dial, &url)).await.ok()?.ok()? },
        );
    }
    asked
}

/// The history that the member `id` joins; `None` if those at `urls` leave that open.
pub(crate) async fn joined_history(dial: &Dial, urls: &[String], id: u64) -> Option<History> {
    let mut reports: Vec<Running> =
        ask_all(dial, urls, JOIN_TIMEOUT).filter_map(future::ready).collect().await;
    reports.retain(|it| it.has_started(id).is_some());
    if reports.iter().any(|it| it.has_leader) {
        reports.retain(|it| it.has_leader);
    }
    common_history(&reports)
}

/// All that the members know of their history; `None` if they have several.
pub(crate) fn common_history(reports: &[Running]) -> Option<History> {
    let mut histories = reports.iter().map(Running::history);
    histories.try_fold(History::default(), |all, it| (!all.conflicts(it)).then(|| all.or(it)))
}

/// Makes connections to members of an unrelated history fail. Those then get no entries, and their
/// terms and lists of members are never seen.
pub(crate) fn fence(dial: Dial, own: History) -> Dial {
    if !own.is_refounded() {
        return dial;
    }
    Arc::new(move |url| {
        let dial = Arc::clone(&dial);
        Box::pin(async move {
            let (stream, report) =
                future::try_join(dial(url.clone()), running(&dial, &url)).await?;
            if report.is_some_and(|it| own.is_unrelated(it.history())) {
                return Err(io::Error::other(Refusal::OtherHistory));
            }
            Ok(stream)
        })
    })
}

//! `kijabi kv watch`: after a failure it resumes with the next revision, on any member.

use std::time::Duration;

use anyhow::bail;
use futures::{StreamExt as _, stream};
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::watch_client::WatchClient;
use kijabi_proto::etcdserverpb::watch_request::RequestUnion;
use kijabi_store_client::{Connection, Error};
use serde_json::{Value, json};
use tonic::Request;
use tonic::metadata::MetadataValue;

use super::flags::{Format, Keys, Kv};
use super::print;
use crate::output::plain;

const RETRY: Duration = Duration::from_millis(200);

pub(super) async fn run(kv: &Kv, keys: &Keys, start_revision: i64) -> anyhow::Result<()> {
    let (key, range_end) = keys.range();
    // Progress keeps the revision of a quiet key ahead of compactions.
    let mut watch = pb::WatchCreateRequest {
        key,
        range_end,
        start_revision,
        progress_notify: true,
        ..Default::default()
    };
    let (mut connection, mut said) = (Ok(kv.member().await?), String::new());
    loop {
        let failure = match connection {
            Ok(connection) => follow(kv, &connection, &mut watch).await?,
            Err(error) => error,
        };
        let failure = print::visible(plain(&failure).as_bytes());
        if failure != said {
            eprintln!("kijabi: {failure}; resuming at revision {}", watch.start_revision);
            said = failure;
        }
        tokio::time::sleep(RETRY).await;
        connection = kv.member().await;
    }
}

/// Prints events, and returns why the stream broke. It fails if another try would not help.
async fn follow(
    kv: &Kv,
    connection: &Connection,
    watch: &mut pb::WatchCreateRequest,
) -> anyhow::Result<anyhow::Error> {
    let create =
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch.clone())) };
    let mut request = Request::new(stream::iter([create]).chain(stream::pending()));
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    let mut client = WatchClient::new(connection.channel()).max_decoding_message_size(usize::MAX);
    let mut responses = match connection.call(client.watch(request)).await {
        Ok(responses) => responses,
        Err(error) => return Ok(error.into()),
    };
    while let Some(response) = responses.next().await {
        let response = match response {
            Ok(response) => response,
            Err(status) => return Ok(Error::of(&connection.url, &status).into()),
        };
        if response.compact_revision > 0 {
            let (wanted, oldest) = (watch.start_revision, response.compact_revision);
            bail!("revision {wanted} has been compacted; the oldest is {oldest}");
        }
        if response.canceled {
            bail!("the watch was canceled: {}", response.cancel_reason);
        }
        if let Some(last) = response.events.last().and_then(|it| it.kv.as_ref()) {
            watch.start_revision = last.mod_revision.saturating_add(1);
            show(kv.output, &response)?;
        } else if !response.created || watch.start_revision == 0 {
            let next = response.header.unwrap_or_default().revision.saturating_add(1);
            watch.start_revision = watch.start_revision.max(next);
        }
    }
    Ok(anyhow::anyhow!("the member ended the watch"))
}

fn show(format: Format, response: &pb::WatchResponse) -> std::io::Result<()> {
    let events = response.events.iter().filter_map(|it| Some((it.r#type(), it.kv.as_ref()?)));
    if format == Format::Simple {
        return print::lines(
            events.flat_map(|(kind, it)| [kind.as_str_name().as_bytes(), &it.key, &it.value]),
        );
    }
    let events: Value = events
        .map(|(kind, it)| print::sparse(json!({"type": kind as i32, "kv": print::record(it)})))
        .collect();
    print::line(json!({"Header": print::header(response.header), "Events": events}))
}

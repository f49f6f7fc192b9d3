//! A stream with its loop, between two channels.

use std::time::Duration;

use http_body_util::BodyExt as _;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_proto::etcdserverpb::{WatchRequest, WatchResponse};
use kijabi_store_base::limits::WATCH_STREAM_QUEUE_MAX;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::super::stream::{StreamOptions, open};
use super::super::stream_auth::StreamAuth;
use super::{Fixture, create, messages, progress, put, request};
use crate::base::ids::MemberId;
use crate::base::raft_status::RaftStatus;

/// A client on a channel instead of a socket.
struct Client {
    requests: mpsc::Sender<Result<WatchRequest, Status>>,
    responses: mpsc::Receiver<Result<WatchResponse, Status>>,
    raft_status: watch::Sender<RaftStatus>,
    shutdown: Shutdown,
}

fn connect(fixture: &Fixture, leader_grace: Option<Duration>) -> Client {
    let (requests, incoming) = mpsc::channel(64);
    let (outgoing, responses) = mpsc::channel(1);
    let (raft_status, status_receiver) =
        watch::channel(RaftStatus { leader: Some(MemberId(1)), ..Default::default() });
    let shutdown = Shutdown::new();
    let options = StreamOptions {
        linger: None,
        progress_interval: Duration::from_secs(600),
        leader_grace,
        raft_status: status_receiver,
        shutdown: shutdown.clone(),
        auth: StreamAuth::member(),
    };
    let mut stream = open(fixture.source.clone(), options, ReceiverStream::new(incoming));
    tasks::spawn("client", async move {
        while let Some(frame) = stream.frame().await {
            let frame = frame.unwrap();
            let responses = match frame.into_data() {
                Ok(chunk) => messages(&chunk).into_iter().map(Ok).collect(),
                Err(end) => {
                    vec![Err(Status::from_header_map(end.trailers_ref().unwrap()).unwrap())]
                }
            };
            for response in responses {
                if outgoing.send(response).await.is_err() {
                    return;
                }
            }
        }
    });
    Client { requests, responses, raft_status, shutdown }
}

/// A client that does not read costs bounded memory, and loses no events.
#[tokio::test]
async fn a_client_that_reads_late_gets_everything_once() {
    const PUTS: i64 = 3000;
    let mut fixture = Fixture::new();
    let mut client = connect(&fixture, None);
    client.requests.send(Ok(request(create("a", "", 1)))).await.unwrap();
    assert!(client.responses.recv().await.unwrap().unwrap().created);
    for value in 0..PUTS {
        fixture.put("a", &value.to_string());
        if value % 100 == 0 {
            tokio::task::yield_now().await;
        }
    }
    let mut received = Vec::new();
    while received.len() < PUTS as usize {
        let response = client.responses.recv().await.unwrap().unwrap();
        received
            .extend(response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision));
    }
    assert_eq!(received, (2..2 + PUTS).collect::<Vec<_>>());
}

/// More responses than the outbox holds: the stream resumes once they are read.
#[tokio::test]
async fn full_stream_resumes() {
    const WATCHES: usize = WATCH_STREAM_QUEUE_MAX + 70;
    let mut fixture = Fixture::new();
    let mut client = connect(&fixture, None);
    for _ in 0..WATCHES {
        client.requests.send(Ok(request(create("a", "", 0)))).await.unwrap();
        assert!(client.responses.recv().await.unwrap().unwrap().created);
    }
    for value in ["1", "2"] {
        fixture.put("a", value);
        for _ in 0..WATCHES {
            let response = client.responses.recv().await.unwrap().unwrap();
            assert_eq!(response.events.len(), 1);
        }
        client.requests.send(Ok(progress())).await.unwrap();
        assert_eq!(client.responses.recv().await.unwrap().unwrap().watch_id, -1);
    }
}

/// A synced stream reads from history the revisions that a snapshot skipped.
#[tokio::test]
async fn a_stream_that_lives_through_a_snapshot_loses_nothing() {
    let mut fixture = Fixture::new();
    let mut client = connect(&fixture, None);
    client.requests.send(Ok(request(create("a", "", 0)))).await.unwrap();
    assert!(client.responses.recv().await.unwrap().unwrap().created);
    fixture.put("a", "published");
    assert_eq!(client.responses.recv().await.unwrap().unwrap().events.len(), 1);
    fixture.apply_unpublished(put("a", "in the snapshot"), false);
    fixture.source.hub.reset(3);
    let response = client.responses.recv().await.unwrap().unwrap();
    assert_eq!(response.events[0].kv.as_ref().unwrap().value, "in the snapshot");
    fixture.put("a", "published again");
    let response = client.responses.recv().await.unwrap().unwrap();
    assert_eq!(response.events[0].kv.as_ref().unwrap().mod_revision, 4);
}

#[tokio::test]
async fn a_stream_ends_when_the_member_stops_or_its_leader_is_gone() {
    let fixture = Fixture::new();
    let mut client = connect(&fixture, None);
    client.shutdown.trigger();
    let status = client.responses.recv().await.unwrap().unwrap_err();
    assert_eq!(status.message(), "etcdserver: server stopped");
    let mut client = connect(&fixture, Some(Duration::from_millis(1)));
    client.raft_status.send(RaftStatus::default()).unwrap();
    let status = client.responses.recv().await.unwrap().unwrap_err();
    assert_eq!(status.message(), "etcdserver: no leader");
    assert!(client.responses.recv().await.is_none());
}

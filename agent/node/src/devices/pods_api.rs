//! The Pods API (KEP-4188), by which programs on the node follow its pods without the API server.
//!
//! A watch sends differences between states. So a slow client skips versions, and nothing queues for it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use futures::{StreamExt as _, stream};
use kijabi_common::tasks::Shutdown;
use kijabi_model::codec::protobuf;
use kijabi_model::schema::type_of_kind;
use prost::Message as _;
use tokio::sync::watch::Receiver;
use tokio_stream::wrappers::WatchStream;
use tonic::Status;

use super::grpc;
use crate::pod_manager::PodEntry;
use crate::pod_manager::reported::with_status;
use crate::proto::pods::{
    EventType, GetPodRequest, GetPodResponse, ListPodsResponse, WatchPodsEvent,
};

/// By uid.
type Pods = BTreeMap<String, PodEntry>;

/// Serves `pods-api.sock` in `directory` until dropped.
pub(crate) async fn run(pods: Receiver<Pods>, directory: PathBuf, shutdown: Shutdown) {
    let methods: grpc::Methods = Arc::new(move |method, request| answer(&pods, method, request));
    let listen = || async {
        grpc::accept(super::bind(&directory, "pods-api.sock").await?, &methods, &shutdown).await
    };
    super::keep_listening("the pods API", listen).await;
}

fn answer(pods: &Receiver<Pods>, method: &str, request: &[u8]) -> Result<grpc::Replies, Status> {
    let all = pods.borrow().clone();
    match method {
        "/v1alpha1.Pods/ListPods" => Ok(grpc::one(
            ListPodsResponse { pods: all.values().map(encode).collect() }.encode_to_vec(),
        )),
        "/v1alpha1.Pods/GetPod" => {
            let uid = GetPodRequest::decode(request).map_err(super::malformed)?.pod_uid;
            let missing = || Status::not_found(format!("pod with UID {uid} not found"));
            let pod = encode(all.get(&uid).ok_or_else(missing)?);
            Ok(grpc::one(GetPodResponse { pod }.encode_to_vec()))
        }
        "/v1alpha1.Pods/WatchPods" => {
            let (mut sent, mut marker) =
                (Pods::new(), Some(event(EventType::InitialSyncComplete, None)));
            let events = WatchStream::new(pods.clone()).flat_map(move |now| {
                let events = changes(&sent, &now);
                sent = now;
                stream::iter(events.into_iter().chain(marker.take()))
            });
            Ok(events.boxed())
        }
        _ => Err(Status::unimplemented(format!("unknown method {method}"))),
    }
}

fn changes(before: &Pods, after: &Pods) -> Vec<Vec<u8>> {
    let gone = before.iter().filter(|(uid, _)| !after.contains_key(*uid));
    let changed = after.iter().filter_map(|(uid, new)| match before.get(uid) {
        None => Some(event(EventType::Added, Some(new))),
        Some(old) if Arc::ptr_eq(&old.0, &new.0) && old.1 == new.1 => None,
        Some(_) => Some(event(EventType::Modified, Some(new))),
    });
    gone.map(|(_, pod)| event(EventType::Deleted, Some(pod))).chain(changed).collect()
}

fn event(kind: EventType, pod: Option<&PodEntry>) -> Vec<u8> {
    WatchPodsEvent { r#type: kind.into(), pod: pod.map(encode).unwrap_or_default() }.encode_to_vec()
}

fn encode((pod, status): &PodEntry) -> Vec<u8> {
    let pod = serde_json::to_value(with_status(pod, status.as_deref())).unwrap_or_default();
    protobuf::item(&pod, type_of_kind("", "v1", "Pod").expect("the schema has pods"))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use serde_json::{from_value, json};

    use super::*;
    use crate::pod_manager::Known;

    #[test]
    fn a_watch_has_the_present_pods_then_a_marker_then_changes() {
        let known = Known::default();
        let pod: Arc<_> = from_value(json!({"metadata": {"name": "web"}})).unwrap();
        known.note("u", Arc::clone(&pod), None);
        let call = |method: &str| {
            answer(&known.subscribe(), &format!("/v1alpha1.Pods/{method}"), b"\x0a\x01u")
        };
        let mut watch = call("WatchPods").unwrap();
        let mut next = || WatchPodsEvent::decode(&*watch.next().now_or_never()??).ok();
        assert_eq!([next(), next()].map(|it| it.unwrap().r#type), [1, 4]);
        known.note("u", pod.clone(), None);
        assert_eq!(next(), None);

        known.note("u", pod, from_value(json!({"phase": "Running"})).unwrap());
        let event = next().unwrap();
        let sent =
            kijabi_model::codec::decode_stored(&protobuf::enveloped("v1", "Pod", &event.pod));
        assert_eq!((event.r#type, &sent.unwrap()["status"]["phase"]), (2, &json!("Running")));
        assert!(call("GetPod").is_ok());
        known.forget("u");
        assert_eq!(next().unwrap().r#type, 3);
        assert_eq!(call("GetPod").err().unwrap().code(), tonic::Code::NotFound);
    }
}

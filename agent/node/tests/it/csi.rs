//! Tests with a minimal CSI driver that registers and bind-mounts directories into pods.

use std::collections::HashMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};

use bytes::{BufMut as _, Bytes, BytesMut};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use serde_json::json;

use crate::support::{self, World};

/// What of requests and answers this driver needs, by the numbers of the protocol.
#[derive(Clone, PartialEq, Message)]
struct Text {
    #[prost(string, tag = "1")]
    one: String,
    #[prost(string, tag = "2")]
    two: String,
    #[prost(string, tag = "3")]
    three: String,
    #[prost(string, repeated, tag = "4")]
    four: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct Capabilities {
    #[prost(message, repeated, tag = "1")]
    all: Vec<Capability>,
}

#[derive(Clone, PartialEq, Message)]
struct Capability {
    #[prost(message, optional, tag = "1")]
    rpc: Option<RpcCapability>,
}

#[derive(Clone, PartialEq, Message)]
struct RpcCapability {
    #[prost(int32, tag = "1")]
    kind: i32,
}

#[derive(Clone, PartialEq, Message)]
struct Publish {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(string, tag = "3")]
    staged: String,
    #[prost(string, tag = "4")]
    target: String,
    #[prost(map = "string, string", tag = "8")]
    context: HashMap<String, String>,
}

fn decoded<M: Message + Default>(body: &[u8]) -> M {
    M::decode(&body[5..]).unwrap()
}

/// Answers one call; `data` has the driver's volumes.
fn answer(data: &Path, path: &str, body: &[u8]) -> Vec<u8> {
    match path.rsplit('/').next().unwrap() {
        "GetInfo" => Text {
            one: "CSIPlugin".into(),
            two: "folders.example.com".into(),
            three: String::new(),
            four: vec!["1.0.0".into()],
        }
        .encode_to_vec(),
        "NodeGetInfo" => Text { one: "here".into(), ..Text::default() }.encode_to_vec(),
        "NodeGetCapabilities" => {
            Capabilities { all: vec![Capability { rpc: Some(RpcCapability { kind: 1 }) }] }
                .encode_to_vec()
        }
        "NodeStageVolume" => {
            let volume: Text = decoded(body);
            std::fs::create_dir_all(data.join(&volume.one)).unwrap();
            std::fs::write(Path::new(&volume.three).join("staged"), &volume.one).unwrap();
            Vec::new()
        }
        "NodePublishVolume" => {
            let volume: Publish = decoded(body);
            let folder = data.join(&volume.id);
            std::fs::create_dir_all(&folder).unwrap();
            std::fs::create_dir_all(&volume.target).unwrap();
            let pod = volume.context.get("csi.storage.k8s.io/pod.name");
            std::fs::write(folder.join("pod"), pod.unwrap()).unwrap();
            assert!(volume.staged.is_empty() || Path::new(&volume.staged).join("staged").exists());
            let bind = rustix::mount::MountFlags::BIND;
            rustix::mount::mount(&folder, &volume.target, "", bind, None).unwrap();
            Vec::new()
        }
        "NodeUnpublishVolume" => {
            let volume: Text = decoded(body);
            let flags = rustix::mount::UnmountFlags::DETACH;
            let _ = rustix::mount::unmount(&volume.two, flags);
            Vec::new()
        }
        "NodeUnstageVolume" => {
            let volume: Text = decoded(body);
            let _ = std::fs::remove_file(Path::new(&volume.two).join("staged"));
            Vec::new()
        }
        _ => Vec::new(),
    }
}

async fn serve(socket: PathBuf, data: PathBuf) {
    let listener = tokio::net::UnixListener::bind(socket).unwrap();
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let data = data.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let data = data.clone();
            async move {
                let path = request.uri().path().to_owned();
                let body = request.into_body().collect().await.unwrap().to_bytes();
                let message = answer(&data, &path, &body);
                let mut framed = BytesMut::new();
                framed.put_u8(0);
                framed.put_u32(message.len() as u32);
                framed.put_slice(&message);
                let mut trailers = HeaderMap::new();
                trailers.insert("grpc-status", "0".parse().unwrap());
                let frames = [Frame::data(framed.freeze()), Frame::trailers(trailers)];
                let frames = frames.map(Ok::<Frame<Bytes>, Infallible>);
                let mut response = Response::new(StreamBody::new(futures::stream::iter(frames)));
                let kind = "application/grpc".parse().unwrap();
                response.headers_mut().insert("content-type", kind);
                Ok::<_, Infallible>(response)
            }
        });
        kijabi_common::tasks::spawn("call", async move {
            let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            let _ = builder.serve_connection(TokioIo::new(stream), service).await;
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_driver_mounts_volumes_and_gets_them_back() {
    let world = World::start().await;
    let data = tempfile::tempdir().unwrap();
    let registry = world.kubelet_dir().join("plugins_registry");
    std::fs::create_dir_all(&registry).unwrap();
    let driver = kijabi_common::tasks::spawn(
        "driver",
        serve(registry.join("folders.sock"), data.path().to_owned()),
    );
    world
        .api()
        .claim("kept", &json!({"csi": {"driver": "folders.example.com", "volumeHandle": "kept"}}));
    let image = world.image();
    let pod = |name: &str| {
        json!({
            "metadata": {"name": name, "namespace": "default"},
            "spec": {
                "terminationGracePeriodSeconds": 0,
                "volumes": [
                    {"name": "kept", "persistentVolumeClaim": {"claimName": "kept"}},
                    {"name": "own", "csi": {"driver": "folders.example.com"}}],
                "containers": [{"name": "c", "image": image,
                    "command": ["busybox", "sleep", "1000"],
                    "volumeMounts": [{"name": "kept", "mountPath": "/kept"},
                                     {"name": "own", "mountPath": "/own"}]}]},
        })
    };
    let first = world.create(pod("first"));
    let running = world.wait(&first, "running", support::is_ready).await;
    let script = "cat /kept/pod /own/pod; echo data > /kept/data";
    assert_eq!(world.exec(&running, "c", script).await, "firstfirst");
    // A restarted agent unmounts what the previous one mounted.
    let world = world.restart_agent().await;
    world.api().delete(&first, 0);
    support::eventually("the first pod is gone", || async { world.api().pod(&first).is_none() })
        .await;
    let second = world.create(pod("second"));
    let running = world.wait(&second, "running", support::is_ready).await;
    assert_eq!(world.exec(&running, "c", "cat /kept/data /kept/pod").await, "data\nsecond");
    world.api().delete(&second, 0);
    let staged = || async {
        let left = std::fs::read_dir(world.kubelet_dir().join("pods")).unwrap().count();
        let drivers = world.kubelet_dir().join("plugins/kubernetes.io/csi/folders.example.com");
        left + std::fs::read_dir(drivers).unwrap().count() == 0
    };
    support::eventually("nothing is left of the volumes", staged).await;
    assert!(data.path().join("kept/data").exists());
    driver.abort();
    world.finish().await;
}

//! A TCP relay before the source, which can be cut, and can alter what the source sends.

use std::sync::Arc;

use kijabi_common::tasks::{self, Shutdown};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};

/// How a gRPC message begins that has only a token.
const FENCE: [u8; 6] = [0, 0, 0, 0, 9, 9];

#[derive(Default)]
struct Settings {
    /// Triggered while it is cut.
    connections: Shutdown,
    replacement: Option<(Vec<u8>, Vec<u8>)>,
    held_fence: Option<oneshot::Sender<Shutdown>>,
    /// Takes the new connections, which are then not relayed.
    diverted: Option<mpsc::Sender<TcpStream>>,
}

pub(crate) struct Relay {
    pub(crate) url: String,
    settings: Arc<Mutex<Settings>>,
    stop: Shutdown,
}

impl Relay {
    pub(crate) async fn start(to: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let relay = Self { url, settings: Arc::default(), stop: Shutdown::new() };
        let (settings, to) =
            (Arc::clone(&relay.settings), to.trim_start_matches("http://").to_owned());
        tasks::spawn_until("relay", relay.stop.clone(), async move {
            while let Ok((client, _)) = listener.accept().await {
                if let Some(diverted) =
                    settings.lock().diverted.as_ref().filter(|it| !it.is_closed())
                {
                    _ = diverted.try_send(client);
                    continue;
                }
                let (cut, copying) = (
                    settings.lock().connections.clone(),
                    copy(client, to.clone(), Arc::clone(&settings)),
                );
                if !cut.is_triggered() {
                    tasks::spawn_until("relayed", cut, async { _ = copying.await });
                }
            }
        });
        relay
    }

    pub(crate) fn cut(&self) {
        self.settings.lock().connections.trigger();
    }

    pub(crate) fn heal(&self) {
        self.settings.lock().connections = Shutdown::new();
    }

    /// Hands over the new connections, until the result is closed.
    pub(crate) fn divert(&self) -> mpsc::Receiver<TcpStream> {
        let (sender, receiver) = mpsc::channel(64);
        self.settings.lock().diverted = Some(sender);
        receiver
    }

    /// Resolves when the next request for a fence arrives, and holds it until the result is triggered.
    pub(crate) fn hold_fence(&self) -> oneshot::Receiver<Shutdown> {
        let (sender, receiver) = oneshot::channel();
        self.settings.lock().held_fence = Some(sender);
        receiver
    }

    /// Replaces bytes by as many others, wherever one read from the source has them.
    pub(crate) fn replace(&self, from: &[u8], to: &[u8]) {
        self.settings.lock().replacement = Some((from.to_vec(), to.to_vec()));
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.stop.trigger();
        self.cut();
    }
}

async fn copy(
    mut client: TcpStream,
    to: String,
    settings: Arc<Mutex<Settings>>,
) -> std::io::Result<()> {
    let mut server = TcpStream::connect(to).await?;
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    let ((mut requests, mut to_client), (mut responses, mut to_server)) =
        (client.split(), server.split());
    let responding = async {
        let mut buffer = vec![0; 64 << 10];
        while let length @ 1.. = responses.read(&mut buffer).await? {
            if let Some((from, to)) = &settings.lock().replacement
                && let Some(at) = buffer[..length].windows(from.len()).position(|it| it == from)
            {
                buffer[at..at + to.len()].copy_from_slice(to);
            }
            to_client.write_all(&buffer[..length]).await?;
        }
        Ok(())
    };
    let requesting = async {
        let mut buffer = vec![0; 64 << 10];
        while let length @ 1.. = requests.read(&mut buffer).await? {
            let is_fence = || buffer[..length].windows(FENCE.len()).any(|it| it == FENCE);
            let held = settings.lock().held_fence.take_if(|_| is_fence());
            if let Some(held) = held {
                let release = Shutdown::new();
                let _ = held.send(release.clone());
                release.wait().await;
            }
            to_server.write_all(&buffer[..length]).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = requesting => ended,
        ended = responding => ended,
    }
}

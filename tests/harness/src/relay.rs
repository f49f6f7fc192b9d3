//! A TCP relay before a member, which can be cut, and can hold requests and alter responses.

use std::sync::Arc;

use kijabi_common::tasks::{self, Shutdown};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};

#[derive(Default)]
struct Settings {
    /// Triggered while it is cut.
    connections: Shutdown,
    replacement: Option<(Vec<u8>, Vec<u8>)>,
    is_mute: bool,
    held: Option<(Vec<u8>, oneshot::Sender<Shutdown>)>,
    /// Takes the new connections, which are then not relayed.
    diverted: Option<mpsc::Sender<TcpStream>>,
}

/// Relays until it is dropped.
pub struct Relay {
    /// Where clients connect.
    pub url: String,
    settings: Arc<Mutex<Settings>>,
    stop: Shutdown,
}

impl Relay {
    /// Starts one to this URL.
    pub async fn start(to: &str) -> Self {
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

    /// Breaks the open connections, and closes new ones at once.
    pub fn cut(&self) {
        self.settings.lock().connections.trigger();
    }

    /// Relays new connections again.
    pub fn heal(&self) {
        self.settings.lock().connections = Shutdown::new();
    }

    /// Loses all responses from now on.
    pub fn mute(&self) {
        self.settings.lock().is_mute = true;
    }

    /// Hands over the new connections, until the result is closed.
    pub fn divert(&self) -> mpsc::Receiver<TcpStream> {
        let (sender, receiver) = mpsc::channel(64);
        self.settings.lock().diverted = Some(sender);
        receiver
    }

    /// Resolves when the next request with these bytes arrives, and holds it until the result is
    /// triggered.
    pub fn hold(&self, bytes: &[u8]) -> oneshot::Receiver<Shutdown> {
        let (sender, receiver) = oneshot::channel();
        self.settings.lock().held = Some((bytes.to_vec(), sender));
        receiver
    }

    /// Replaces bytes by as many others, wherever one read from the member has them.
    pub fn replace(&self, from: &[u8], to: &[u8]) {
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
            if settings.lock().is_mute {
                continue;
            }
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
            let has = |bytes: &[u8]| buffer[..length].windows(bytes.len()).any(|it| it == bytes);
            let held = settings.lock().held.take_if(|(bytes, _)| has(bytes));
            if let Some((_, held)) = held {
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

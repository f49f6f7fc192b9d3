//! Copies the history of another API server: for a new one, or one that was away for too long.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use http_body_util::BodyExt as _;
use kijabi_common::{clock, tasks};
use kijabi_files::Partial;
use kijabi_history::{History, IMPORT_FILE};
use kijabi_pki::Pki;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use super::recorder::Failure;
use super::routes::DUMP_PATH;
use crate::backend::objects::{ObjectAt, Objects as _};
use crate::backend::outbound::Destination;
use crate::backend::registry::Registry;
use crate::base::body;
use crate::base::limits::HISTORY_PEER_SILENCE_MAX;
use crate::base::user::MASTERS;

/// How much later than ours a peer's history may begin, in milliseconds: both expire by their own clocks.
const LATER_MAX: u64 = 60_000;

/// A client of the other API servers, authenticated as the cluster's administrator.
#[derive(Clone, Debug)]
pub(crate) struct Peers {
    pub(crate) registry: Arc<Registry>,
    pub(crate) pki: Arc<Pki>,
    pub(crate) own: IpAddr,
}

impl Peers {
    /// Replaces `history` with the first peer's copy that covers it. Returns whether there was one.
    pub(super) async fn copy(
        &self,
        history: &Arc<History>,
        directory: &Path,
    ) -> Result<bool, Failure> {
        for peer in self.addresses().await {
            let imported = match self.download(peer, &directory.join(IMPORT_FILE)).await {
                Ok(partial) => {
                    let history = history.clone();
                    tasks::blocking(move || take(&history, partial)).await??
                }
                Err(error) => Err(error.to_string()),
            };
            match imported {
                Ok(()) => {
                    tracing::info!(%peer, "copied the history of another API server");
                    return Ok(true);
                }
                Err(why) => {
                    tracing::info!(%peer, %why, "cannot copy the history of another API server");
                }
            }
        }
        Ok(false)
    }

    pub(super) async fn addresses(&self) -> Vec<SocketAddr> {
        let at =
            ObjectAt { group: "", plural: "endpoints", namespace: "default", name: "kubernetes" };
        let Ok(Some(endpoints)) = self.registry.get_live(at).await else { return Vec::new() };
        let subset = &endpoints["subsets"][0];
        let port = subset["ports"][0]["port"].as_u64().unwrap_or_default() as u16;
        let all = subset["addresses"].as_array().into_iter().flatten();
        let all = all.filter_map(|address| address["ip"].as_str()?.parse::<IpAddr>().ok());
        all.filter(|ip| *ip != self.own).map(|ip| SocketAddr::new(ip, port)).collect()
    }

    /// A peer's successful response.
    pub(super) async fn get(
        &self,
        peer: SocketAddr,
        path: &str,
    ) -> Result<http::Response<hyper::body::Incoming>, body::BoxError> {
        let identity = self.pki.client("kubernetes-admin", Some(MASTERS))?;
        let server = Destination::from_url(&format!("https://{peer}/"), self.pki.ca_pem())?;
        let server = server.with_client_certificate(identity);
        let request = http::Request::get(path).body(body::full(""))?;
        let asking = server.forward(&*self.registry, request);
        let response = timeout(HISTORY_PEER_SILENCE_MAX, asking).await??;
        if !response.status().is_success() {
            return Err(response.status().to_string().into());
        }
        Ok(response)
    }

    async fn download(&self, peer: SocketAddr, to: &Path) -> Result<Partial, body::BoxError> {
        let mut from = self.get(peer, DUMP_PATH).await?.into_body();
        let partial = Partial::private(to)?;
        let mut file = tokio::fs::File::from_std(partial.file().try_clone()?);
        while let Some(frame) = timeout(HISTORY_PEER_SILENCE_MAX, from.frame()).await? {
            file.write_all(&frame?.into_data().unwrap_or_default()).await?;
        }
        file.flush().await?;
        Ok(partial)
    }
}

/// Imports a download. The inner error rejects only this download.
fn take(history: &History, download: Partial) -> Result<Result<(), String>, kijabi_history::Error> {
    let theirs = match kijabi_history::inspect(download.path()) {
        Ok(theirs) => theirs,
        Err(error) => return Ok(Err(error.to_string())),
    };
    if history
        .summary(clock::wall_ms())
        .is_some_and(|own| theirs.begins > own.time.min(own.begins + LATER_MAX))
    {
        return Ok(Err("it begins later than this one".into()));
    }
    download.persist()?;
    history.import().map(Ok)
}

//! `kijabi backup archive`.

use std::sync::Arc;

use futures::future::{BoxFuture, join_all};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use kijabi_archive::{Archiver, Metrics, Options};
use kijabi_bucket::{Folder, Location};
use kijabi_server::config::KeepAlive;
use kijabi_server::front::{self, Handler, Listener, page};
use prometheus::Registry;
use tonic::body::Body;

use super::{archive, flags};
use crate::runtime;

const STREAMS_MAX: u32 = 16;

/// Serves `/metrics`.
struct Page {
    registry: Registry,
    refresh: Box<dyn Fn() + Send + Sync>,
}

impl Handler for Page {
    fn answer(&self, request: Request<Incoming>) -> BoxFuture<'static, Response<Body>> {
        let response = if request.uri().path() == "/metrics" {
            (self.refresh)();
            let text = kijabi_common::metrics::text(&self.registry.gather());
            page::respond(StatusCode::OK, prometheus::TEXT_FORMAT, text)
        } else {
            page::not_found()
        };
        Box::pin(std::future::ready(response))
    }
}

/// Archives until a signal.
pub fn run(args: flags::Archive) -> anyhow::Result<()> {
    let flags::Archive { destination, keep, max_lag, work_dir, listen_metrics_urls, source } = args;
    let work_dir = work_dir.unwrap_or_else(|| match &destination {
        Location::File(directory) => directory.clone(),
        Location::Object { .. } => archive::work_dir(),
    });
    runtime::run(|stop| async move {
        let (folder, registry) =
            (Folder::open(&destination, &kijabi_bucket::variables())?, Registry::new());
        let options = Options { source, keep, max_lag, work_dir, attach: None };
        let metrics = Metrics::new(&registry);
        let archiver = Archiver::new(folder, options, metrics.clone());
        let page: Arc<dyn Handler> =
            Arc::new(Page { refresh: front::process_metrics(&registry), registry });
        let mut servers = Vec::new();
        for url in &listen_metrics_urls {
            anyhow::ensure!(
                url.starts_with("http://"),
                "--listen-metrics-urls: {url} is no http:// URL"
            );
            let listener = Listener::bind(url, None).await?;
            tracing::info!(url = listener.url(), "serving metrics");
            servers.push(listener.serve(
                page.clone(),
                STREAMS_MAX,
                KeepAlive::default(),
                stop.clone(),
            ));
        }
        tokio::select! {
            checked = archiver.check() => checked?,
            () = stop.wait() => anyhow::bail!("it was stopped before it had archived anything"),
        }
        tokio::join!(archiver.run(&stop), join_all(servers));
        match metrics.unwritten() {
            Some(why) => anyhow::bail!("the archive may lack the last revisions: {why}"),
            None => Ok(()),
        }
    })
}

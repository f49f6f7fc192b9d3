//! The role that archives the store, with the cluster's keys and settings.
//!
//! Every control plane machine runs it. If they share the destination, one writes and the others
//! wait; in a local directory each keeps an archive of its own.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use futures::FutureExt as _;
use kijabi_archive::{Archiver, Metrics, Options};
use kijabi_bucket::Folder;
use kijabi_common::tasks::Shutdown;
use kijabi_store::backup::flags::ARCHIVE_MAX_LAG;

use crate::cluster::access;
use crate::machine::layout;
use crate::machine::settings::Archive;

/// Beyond this lag, `kijabi status` reports a problem. A restart or an election takes less.
const PROBLEM_LAG: Duration = Duration::from_secs(60);
/// The other roles start again only once this one has ended, and a dead mount can hang for ever.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

static METRICS: OnceLock<Metrics> = OnceLock::new();

pub(crate) async fn run(
    (data, settings): (PathBuf, Archive),
    stop: Shutdown,
) -> anyhow::Result<()> {
    let metrics = METRICS.get_or_init(|| Metrics::new(prometheus::default_registry())).clone();
    let source = access::client(vec![layout::store_socket(&data)], None).flags().clone();
    let options = Options {
        source,
        keep: settings.window()?,
        max_lag: ARCHIVE_MAX_LAG,
        work_dir: data.clone(),
        attach: Some(super::moment::attachments(data)),
    };
    let archiver = Archiver::new(Folder::open(&settings.folder, &settings.s3)?, options, metrics);
    tokio::select! {
        () = archiver.run(&stop) => {}
        () = stop.wait().then(|()| tokio::time::sleep(STOP_TIMEOUT)) => {
            tracing::warn!("the archive's destination does not answer; its last revisions are not written");
        }
    }
    Ok(())
}

/// What is wrong with the archive, as this process sees it.
pub(crate) fn problem() -> Option<String> {
    METRICS.get()?.problem(PROBLEM_LAG)
}

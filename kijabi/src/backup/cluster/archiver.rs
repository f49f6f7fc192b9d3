//! The role that archives the store, with the cluster's keys and settings.
//!
//! Every control plane machine runs it. If they share the destination, one writes and the others
//! wait; in a local directory each keeps an archive of its own.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kijabi_archive::{Archiver, Attach, Metrics, Options};
use kijabi_bucket::Folder;
use kijabi_common::tasks::Shutdown;
use kijabi_store::backup::flags::ARCHIVE_MAX_LAG;

use crate::cluster::access::Access;
use crate::machine::layout;
use crate::machine::settings::Archive;

/// Beyond this lag, `kijabi status` reports a problem. A restart or an election takes less.
const PROBLEM_LAG: Duration = Duration::from_secs(60);

static METRICS: OnceLock<Metrics> = OnceLock::new();

pub(crate) async fn run(
    (data, settings): (PathBuf, Archive),
    stop: Shutdown,
) -> anyhow::Result<()> {
    let metrics = METRICS.get_or_init(|| Metrics::new(prometheus::default_registry())).clone();
    let source = Access::new(vec![layout::store_socket(&data)], None).0;
    let work_dir = data.clone();
    let attach: Attach = Arc::new(move || super::moment::attachment(&data));
    let options = Options {
        source,
        keep: settings.window()?,
        max_lag: ARCHIVE_MAX_LAG,
        work_dir,
        attach: Some(attach),
    };
    let archiver = Archiver::new(Folder::open(&settings.folder, &settings.s3)?, options, metrics);
    archiver.run(&stop).await;
    Ok(())
}

/// What is wrong with the archive, as this process sees it.
pub(crate) fn problem() -> Option<String> {
    METRICS.get()?.problem(PROBLEM_LAG)
}

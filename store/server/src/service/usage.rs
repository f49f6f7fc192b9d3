//! Kijabi's own Usage service, for `kijabi kv du` and `kijabi kv top`.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kijabi_common::clock;
use kijabi_proto::usage as pb;
use tonic::{Request, Response, Status};

use crate::base::error::Error;
use crate::security::auth::Rpc;
use crate::store::{Store, credentials};
use crate::telemetry::usage::{Grouping, Sum as _, Usage};

/// These calls have no row in the table of etcd's. Whoever may take a snapshot may see all names.
const SEE_NAMES: Rpc = Rpc::Snapshot;
/// A page ends after so many rows of the index, which is locked meanwhile, or bytes of names.
const PAGE_ROWS_MAX: u64 = 4_096;
const PAGE_BYTES_MAX: usize = 1 << 20;
const PREFIX_BYTES_MAX: usize = 1_024;
const SAMPLE_MAX: Duration = Duration::from_secs(3_600);

pub(crate) struct UsageService {
    store: Store,
    usage: Arc<Usage>,
}

impl UsageService {
    pub(crate) fn new(store: Store, usage: Arc<Usage>) -> Self {
        Self { store, usage }
    }
}

fn grouping(given: Option<pb::Grouping>) -> Result<Grouping, Status> {
    let given = given.filter(|it| it.prefix.len() <= PREFIX_BYTES_MAX);
    let refusal =
        || Status::invalid_argument(format!("a prefix has up to {PREFIX_BYTES_MAX} bytes"));
    given.map(Grouping::from).ok_or_else(refusal)
}

#[tonic::async_trait]
impl pb::usage_server::Usage for UsageService {
    async fn sizes(
        &self,
        request: Request<pb::SizesRequest>,
    ) -> Result<Response<pb::SizesResponse>, Status> {
        let view = self.store.view(request.get_ref().start.is_empty()).await?;
        credentials::caller(&self.store, &request, SEE_NAMES).await?;
        let request = request.into_inner();
        let (grouping, machine) = (grouping(request.grouping)?, view.read());
        let (revision, compacted) = (machine.revision(), machine.compacted_revision());
        let mut page = pb::SizesResponse { revision, compacted, ..Default::default() };
        let (mut rows, mut bytes) = (0, 0);
        machine.visit_sizes((&request.start).max(grouping.prefix()), |key, size| {
            let Some(group) = grouping.group(key) else { return ControlFlow::Break(()) };
            if rows >= PAGE_ROWS_MAX || bytes >= PAGE_BYTES_MAX {
                page.next = Bytes::copy_from_slice(key);
                return ControlFlow::Break(());
            }
            rows += 1 + size.old_revisions;
            let size = pb::Size {
                keys: size.bytes.is_some().into(),
                bytes: size.bytes.unwrap_or(0),
                old_revisions: size.old_revisions,
                old_bytes: size.old_bytes,
                ..Default::default()
            };
            if let Some(last) = page.sizes.last_mut().filter(|it| it.group == group) {
                last.add(&size);
            } else {
                bytes += group.len();
                page.sizes.push(pb::Size { group: Bytes::copy_from_slice(group), ..size });
            }
            ControlFlow::Continue(())
        });
        Ok(Response::new(page))
    }

    async fn traffic(
        &self,
        request: Request<pb::TrafficRequest>,
    ) -> Result<Response<pb::TrafficResponse>, Status> {
        credentials::caller(&self.store, &request, SEE_NAMES).await?;
        let (request, started) = (request.into_inner(), clock::now());
        let sample =
            self.usage.sample(grouping(request.grouping)?).ok_or(Error::TooManyRequests)?;
        let duration = Duration::from_millis(request.duration_ms).min(SAMPLE_MAX);
        if tokio::time::timeout(duration, self.store.shutdown().wait()).await.is_ok() {
            return Err(Error::Stopped.into());
        }
        let duration_ms = started.elapsed().as_millis() as u64;
        Ok(Response::new(pb::TrafficResponse { duration_ms, ..sample.finish().await }))
    }
}

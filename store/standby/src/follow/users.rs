//! Copies the source's users and roles. Only a snapshot has their password hashes.

use std::time::Duration;

use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks;
use kijabi_proto::standby::Part;
use kijabi_proto::standby::command::Change;
use kijabi_store_client::{self as source, Connection};
use prost::Message as _;

use super::seed::{AUTH_BUCKETS, Download};
use crate::error::Error;
use crate::leader::Leader;
use crate::{lookout, notes};

/// They go into one entry of the log.
const BYTES_MAX: usize = 32 << 20;
/// The least time between two questions of a [`Gate`], which bounds their cost to the source.
const GATE_INTERVAL: Duration = Duration::from_millis(25);

/// Keeps a copy without auth from getting what the source wrote after it enabled auth. A watch that
/// was opened before goes on.
#[derive(Default)]
pub(super) struct Gate {
    /// Up to this revision, the source is known to have let anybody read.
    open: i64,
    next: Option<Instant>,
}

impl Gate {
    /// Returns when `revision`, which `link` has sent, may be copied.
    pub(super) async fn pass(
        &mut self,
        leader: &Leader,
        link: &Connection,
        revision: i64,
    ) -> Result<(), Error> {
        let has_auth = || leader.replica.read(|it| it.auth().enabled());
        if revision <= self.open || has_auth() {
            return Ok(());
        }
        tokio::time::sleep_until(self.next.unwrap_or_else(clock::now)).await;
        self.next = Some(clock::now() + GATE_INTERVAL);
        match lookout::open_revision(&leader.source, link).await {
            Ok(Some(open)) => self.open = open,
            // It is fenced, and a promotion copies its users.
            Err(source::Error::NotPrimary(_)) => self.open = revision,
            Err(error) => return Err(error.into()),
            Ok(None) => {
                let _copying = leader.copying.lock().await;
                copy(leader, link).await?;
                if !has_auth() {
                    return Err(Error::Transient("the source's users are not copied yet".into()));
                }
            }
        }
        Ok(())
    }
}

/// Copies them if they may have changed. Returns whether the source tells when they do.
pub(crate) async fn copy(leader: &Leader, link: &Connection) -> Result<bool, Error> {
    if let Some(status) = link.auth_status().await? {
        return copy_if_changed(leader, link, status).await.map(|()| true);
    }
    let has_any = leader
        .replica
        .read(|it| !it.auth().user_names().is_empty() || !it.auth().role_names().is_empty());
    if has_any || link.users_and_roles().await?.is_some() {
        copy_from_snapshot(leader, link).await?;
    }
    notes::users_are_current(leader).await?;
    Ok(false)
}

/// `status` is whether the source's auth is enabled, and its revision.
pub(crate) async fn copy_if_changed(
    leader: &Leader,
    link: &Connection,
    status: (bool, u64),
) -> Result<(), Error> {
    if leader.replica.read(|it| (it.auth().enabled(), it.auth().revision())) != status {
        // The snapshot may take minutes, or fail.
        if status.0 {
            notes::users_have_changed(leader).await?;
        }
        copy_from_snapshot(leader, link).await?;
    }
    notes::users_are_current(leader).await
}

async fn copy_from_snapshot(leader: &Leader, link: &Connection) -> Result<(), Error> {
    let download = Download::new(leader, link, 0).await?;
    let reading = tasks::blocking(move || {
        let (mut part, mut bytes) = (Part::default(), 0);
        for bucket in AUTH_BUCKETS {
            download.scan(bucket, |row| {
                bytes += row.encoded_len();
                if bytes > BYTES_MAX {
                    return Err(Error::Blocked(format!(
                        "the source's users and roles exceed {BYTES_MAX} bytes"
                    )));
                }
                part.rows.push(row);
                Ok(())
            })?;
        }
        Ok::<_, Error>(part)
    });
    let part = reading.await.map_err(|error| Error::Transient(error.to_string()))??;
    leader.propose(Change::Users(part)).await
}

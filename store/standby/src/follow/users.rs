//! Copies the source's users and roles. Only a snapshot has their password hashes.

use kijabi_base::tasks;
use kijabi_proto::standby::Part;
use kijabi_proto::standby::command::Change;
use prost::Message as _;

use super::seed::{AUTH_BUCKETS, Download};
use crate::error::Error;
use crate::leader::Leader;
use crate::source::Link;

/// They go into one entry of the log.
const BYTES_MAX: usize = 32 << 20;

/// Copies them if they may have changed. Returns whether the source tells when they do.
pub(crate) async fn copy(leader: &Leader, link: &Link) -> Result<bool, Error> {
    if let Some(status) = link.auth_status().await? {
        return copy_if_changed(leader, link, status).await.map(|()| true);
    }
    let has_any = leader
        .replica
        .read(|it| !it.auth().user_names().is_empty() || !it.auth().role_names().is_empty());
    if has_any || link.has_users_or_roles().await? {
        copy_from_snapshot(leader, link).await?;
    }
    Ok(false)
}

/// `status` is whether the source's auth is enabled, and its revision.
pub(crate) async fn copy_if_changed(
    leader: &Leader,
    link: &Link,
    status: (bool, u64),
) -> Result<(), Error> {
    if leader.replica.read(|it| (it.auth().enabled(), it.auth().revision())) == status {
        return Ok(());
    }
    copy_from_snapshot(leader, link).await
}

async fn copy_from_snapshot(leader: &Leader, link: &Link) -> Result<(), Error> {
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

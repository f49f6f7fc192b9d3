//! Notices that the source has begun to demand a login, while the copy has no auth.
//!
//! It runs on every member and whatever else fails, so that one without a leader closes too.

use std::time::Duration;

use kijabi_proto::standby::Role;
use kijabi_server::standby::{Demands, Replica};
use kijabi_store_client::{self as source, Client, Connection, Failures};

use crate::{listeners, notes};

const INTERVAL: Duration = Duration::from_secs(1);

/// Looks once, before the member serves. The source may have changed while it was down.
pub(crate) async fn before_serving(replica: &Replica, source: &Client) {
    replica.set_seen_demands(Demands { certificate: listeners::is_guarded(source), login: false });
    let _ =
        tokio::time::timeout(source.flags().dial_timeout(), look(replica, source, &mut None)).await;
}

/// Never returns.
pub(crate) async fn run(replica: &Replica, source: &Client) {
    let mut link = None;
    loop {
        look(replica, source, &mut link).await;
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn look(replica: &Replica, source: &Client, link: &mut Option<Connection>) {
    let record = replica.record();
    let is_exposed = record.role() == Role::Standby
        && record.cluster_id != 0
        && !replica.read(|it| it.auth().enabled());
    let login = if is_exposed {
        // Without an answer, the last one holds.
        let Ok(open) = ask(replica, source, link.take()).await else { return };
        *link = open;
        link.is_none()
    } else {
        *link = None;
        false
    };
    let before = replica.seen_demands();
    if login && !before.login {
        tracing::warn!("the source demands a login: the standby is closed until it has the users");
    }
    replica.set_seen_demands(Demands { login, ..before });
}

/// Returns the connection to a member of the source that needs no login, or `None` if it does.
async fn ask(
    replica: &Replica,
    source: &Client,
    known: Option<Connection>,
) -> Result<Option<Connection>, Failures> {
    let is_open = |link: Connection| async move {
        if open_revision(source, &link).await?.is_some() {
            return Ok(Some(link));
        }
        // Another store may have got the address. One that does not say counts as the source.
        match link.cluster_id_before_login().await {
            Ok(id) if id != replica.record().cluster_id => {
                Err(source::Error::failed(&link.url, "it is not the source"))
            }
            _ => Ok(None),
        }
    };
    if let Some(link) = known
        && let Ok(open) = is_open(link).await
    {
        return Ok(open);
    }
    let urls = [source.urls(), notes::unnamed_members(replica, source).await].concat();
    source.at(urls).anonymous().choose(is_open).await
}

/// The revision of a member of the source, if that had auth disabled at or after it.
pub(crate) async fn open_revision(
    source: &Client,
    link: &Connection,
) -> Result<Option<i64>, source::Error> {
    let revision = link.open_revision().await?;
    if revision.is_none() || source.flags().cert.is_none() {
        return Ok(revision);
    }
    // The certificate may have been the read's login.
    Ok(if link.has_auth().await? { None } else { revision })
}

//! Compacts the store periodically. API servers, kube-apiserver included, coordinate through
//! `compact_rev_key`.
//!
//! Each round compacts up to the previous round's revision, so a client has at least one period to
//! catch up, unless the store is nearly full.

use kijabi_common::tasks::Shutdown;

use super::{Client, Key, Revision, StoreError};
use crate::base::limits::{COMPACTION_PERIOD, SPACE_CHECK_PERIOD};

const KEY: &str = "compact_rev_key";

/// How often the key was written, and the revision noted then.
#[derive(Clone, Copy, Debug, Default)]
struct Round {
    version: i64,
    revision: Revision,
}

/// Compacts every period, and when space runs out, until `shutdown`.
pub(crate) async fn run_compactor(client: Client, shutdown: Shutdown) {
    tokio::select! {
        () = shutdown.wait() => {}
        () = compact_periodically(&client) => {}
        () = compact_when_full(&client) => {}
    }
}

async fn compact_periodically(client: &Client) {
    let mut round = Round::default();
    loop {
        tokio::time::sleep(COMPACTION_PERIOD).await;
        match run_round(client, round).await {
            Ok(next) => round = next,
            Err(error) => tracing::warn!(%error, "cannot compact the store"),
        }
    }
}

/// Drops the history before the previous check if the store is three quarters full. It claims no
/// round, because a full store refuses that write. etcd reports its quota from 3.6 on.
// Differs from Kubernetes: a burst of writes can fill etcd, which then needs an operator.
async fn compact_when_full(client: &Client) {
    let mut previous = None;
    loop {
        tokio::time::sleep(SPACE_CHECK_PERIOD).await;
        let Ok(status) = client.status().await else { continue };
        let (used, quota) = (status.db_size_in_use, status.db_size_quota);
        if let Some(revision) = previous
            && quota > 0
            && used > quota / 4 * 3
        {
            match client.compact(revision).await {
                Ok(()) => {
                    tracing::warn!(used, quota, %revision, "the store is nearly full; compacted early");
                }
                Err(StoreError::Compacted) => {}
                Err(error) => tracing::warn!(%error, "cannot compact the store"),
            }
        }
        previous = status.header.map(|header| Revision(header.revision));
    }
}

/// How far back the store's history certainly reaches, and the present revision.
pub(crate) async fn history(client: &Client) -> Result<(Revision, Revision), StoreError> {
    let (noted, revision) = client.get(&Key::plain(KEY)).await?;
    let noted = noted.and_then(|record| std::str::from_utf8(&record.value).ok()?.parse().ok());
    Ok((Revision(noted.unwrap_or(0)).max(FIRST), revision))
}

/// The revision of a store before its first write.
pub(crate) const FIRST: Revision = Revision(1);

/// Whether it is certain that nothing was ever written to any of the stores.
pub(crate) async fn is_new(client: &Client) -> bool {
    for store in client.stores() {
        if !history(&store).await.is_ok_and(|(_, revision)| revision == FIRST) {
            return false;
        }
    }
    true
}

/// The first server to claim the key compacts. The others adopt its version.
async fn run_round(client: &Client, round: Round) -> Result<Round, StoreError> {
    let key = Key::plain(KEY);
    let (claimed, held, revision) =
        client.claim(&key, round.version, round.revision.to_string()).await?;
    if !claimed {
        return Ok(Round { version: held.map_or(0, |kv| kv.version), revision });
    }
    if round.revision > Revision(0) {
        match client.compact(round.revision).await {
            Ok(()) | Err(StoreError::Compacted) => {
                tracing::debug!(revision = round.revision.0, "compacted the store");
            }
            Err(error) => return Err(error),
        }
    }
    Ok(Round { version: round.version + 1, revision })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{connect, start_etcd};

    #[tokio::test]
    #[ignore = "needs etcd"]
    async fn two_servers_share_the_work_and_compact_what_was_noted_before() {
        let etcd = start_etcd();
        let client = connect(&etcd.url);
        let write = async |name: &str| {
            let key = Key::object("pods", "g", name).unwrap();
            client.create(&key, b"{}".to_vec(), 0).await.unwrap();
        };
        write("a").await;
        let first = run_round(&client, Round::default()).await.unwrap();
        assert_eq!((first.version, first.revision), (1, Revision(3)));
        // A second server finds the round claimed and adopts its numbers.
        let second = run_round(&client, Round::default()).await.unwrap();
        assert_eq!(second.version, 1);
        write("b").await;
        let range = super::super::KeyRange::resource("pods", "").unwrap();
        client.page(&range, range.start(), 0, Some(Revision(2))).await.unwrap();
        run_round(&client, first).await.unwrap();
        let gone = client.page(&range, range.start(), 0, Some(Revision(2))).await;
        assert_eq!(gone.unwrap_err(), StoreError::Compacted);
        // The other server lost this round.
        assert_eq!(run_round(&client, second).await.unwrap().version, 2);
        let (from, now) = history(&client).await.unwrap();
        assert_eq!((from, now), (Revision(3), Revision(5)));
        client.page(&range, range.start(), 0, Some(from)).await.unwrap();
    }
}

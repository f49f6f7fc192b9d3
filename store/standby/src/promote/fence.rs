//! Sets, checks and lifts the source's fence: a Kijabi's role, or a `CORRUPT` alarm in etcd whose
//! member id is the promotion's token. These are a standby's only changes to its source.

use std::time::Duration;

use kijabi_base::clock;
use kijabi_proto::etcdserverpb::alarm_request::AlarmAction;
use kijabi_proto::etcdserverpb::{AlarmRequest, AlarmType};
use kijabi_proto::standby::{FenceRequest, FenceResponse, Promotion};
use tonic::Code;

use crate::error::Error;
use crate::leader::Leader;
use crate::source::{self, Link};

/// How long the source's members are tried, which covers an election.
const PATIENCE: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Returns the member that has applied the fence, and what a Kijabi tells with it.
pub(super) async fn set(
    leader: &Leader,
    promotion: &Promotion,
) -> Result<(Link, Option<FenceResponse>), Error> {
    let (link, told) = change(leader, promotion, false).await?;
    // After this alarm is set: of two standbys, at least one sees the other's.
    if promotion.is_etcd && alarms(&link).await? != [promotion.token] {
        return Err(Error::Blocked(
            "the source has another CORRUPT alarm, perhaps of another standby".into(),
        ));
    }
    Ok((link, told))
}

pub(super) async fn lift(leader: &Leader, promotion: &Promotion) -> Result<(), Error> {
    change(leader, promotion, true).await.map(drop)
}

/// Whether someone else has lifted a fence that was set.
pub(super) async fn is_gone(link: &Link, promotion: &Promotion) -> Result<bool, source::Error> {
    if promotion.is_etcd {
        return Ok(!alarms(link).await?.contains(&promotion.token));
    }
    // Its absence could be a member's lag.
    Ok(link.record().await?.is_some_and(|record| record.lifted == promotion.token))
}

/// Connects to any member of the source.
pub(super) async fn connect(leader: &Leader, promotion: &Promotion) -> Option<Link> {
    for url in &promotion.running {
        if let Ok(link) = connect_to(leader, url).await {
            return Some(link);
        }
    }
    None
}

async fn connect_to(leader: &Leader, url: &str) -> Result<Link, Error> {
    let link = leader.source.connect(url).await?;
    leader.check_cluster(url, link.status().await?.header.unwrap_or_default().cluster_id)?;
    Ok(link)
}

/// Both changes may be repeated. Of a Kijabi, only the leader takes them.
async fn change(
    leader: &Leader,
    promotion: &Promotion,
    lift: bool,
) -> Result<(Link, Option<FenceResponse>), Error> {
    let (token, started) = (promotion.token, clock::now());
    let mut failure = Error::Transient("the source has no member".into());
    while started.elapsed() < PATIENCE {
        for url in &promotion.running {
            let changing = async {
                let link = connect_to(leader, url).await?;
                let told = if promotion.is_etcd {
                    let action = if lift { AlarmAction::Deactivate } else { AlarmAction::Activate };
                    alarm(&link, action, token).await.map(|_| None)?
                } else {
                    Some(
                        link.call(link.standby().fence(link.request(FenceRequest { token, lift })))
                            .await?,
                    )
                };
                Ok((link, told))
            };
            match changing.await {
                Err(Error::Source(error)) if error.has_code(Code::FailedPrecondition) => {
                    return Err(error.into());
                }
                Err(error) => failure = error,
                changed => return changed,
            }
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    Err(failure)
}

/// The member ids of etcd's `CORRUPT` alarms. The call goes through its log, so they are current.
pub(super) async fn alarms(link: &Link) -> Result<Vec<u64>, source::Error> {
    alarm(link, AlarmAction::Get, 0).await
}

async fn alarm(
    link: &Link,
    action: AlarmAction,
    member_id: u64,
) -> Result<Vec<u64>, source::Error> {
    let request =
        AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Corrupt.into() };
    let response = link.call(link.maintenance().alarm(link.request(request))).await?;
    Ok(response.alarms.into_iter().map(|alarm| alarm.member_id).collect())
}

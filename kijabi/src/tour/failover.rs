//! Kills the leader under writes and a watch, and checks that neither has lost anything.

use std::cell::RefCell;
use std::collections::HashSet;
use std::convert::Infallible;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::TryStreamExt as _;
use futures::future::{join_all, try_join_all};
use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks::Shutdown;
use kijabi_common::terminal::say;
use kijabi_lifecycle::cluster::access;
use kijabi_store_client::Connection;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::ChildStdout;

use super::cluster::Cluster;
use super::{POLL, passed, prompt, until};

const PREFIX: &str = "/orders/";
const WRITERS: usize = 30;
/// How long the rate is measured, before the kill and after the pause.
const PHASE: Duration = Duration::from_secs(4);

/// An acknowledged write. Its value is its key, and no key is written twice.
struct Write {
    key: String,
    sent: Instant,
    acknowledged: Instant,
}

pub(super) async fn show(cluster: &mut Cluster) -> anyhow::Result<()> {
    let connect = async |url| access::client(vec![url], None).any().await;
    let members = try_join_all(cluster.endpoints().into_iter().map(connect)).await?;
    let line = format!("kv watch {PREFIX} --prefix --rev 1");
    prompt(&format!("kijabi {line} &"));
    let mut watch = cluster.command(&line).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let (output, events) = (watch.stdout.take().context("no pipe")?, RefCell::default());
    let checks = async {
        let writes = kill_under_load(cluster, &members).await?;
        cluster.start_masters().await?;
        say(format_args!("The killed master has been started again."));
        for (member, master) in members.iter().zip(&cluster.masters) {
            let stored = until(master.name, async || stored_keys(member).await).await?;
            check_writes(&writes, &stored).context(master.name)?;
        }
        passed(&format!("all {} acknowledged writes are on each of the masters", writes.len()));
        let stored = until("the keys", async || stored_keys(&members[0]).await).await?;
        let arrived = async || {
            let events: &Vec<String> = &events.borrow();
            ensure!(events.len() >= stored.len(), "{} of {} came", events.len(), stored.len());
            Ok(events.starts_with(&stored))
        };
        ensure!(until("the events", arrived).await?, "the watch's events differ from the writes");
        passed(&format!("the watch got all {} events, each once and in order", stored.len()));
        anyhow::Ok(())
    };
    tokio::select! {
        checked = checks => checked?,
        ended = read_events(output, &events) => match ended? {},
    }
    Ok(watch.kill().await?)
}

async fn kill_under_load(
    cluster: &mut Cluster,
    members: &[Connection],
) -> anyhow::Result<Vec<Write>> {
    let (writes, stop) = (RefCell::<Vec<Write>>::default(), Shutdown::new());
    let rate = async || {
        let (before, began) = (writes.borrow().len(), clock::now());
        tokio::time::sleep(PHASE).await;
        (writes.borrow().len() - before) as f64 / began.elapsed().as_secs_f64()
    };
    let killing = async {
        let before = rate().await;
        say(format_args!("{WRITERS} clients write {before:.0} keys a second under {PREFIX}."));
        let old = until("a leader", async || leader(members).await).await?;
        let killed = clock::now();
        cluster.kill(old).await?;
        // An earlier write may have been committed by the old leader.
        let dead = clock::now();
        let resumed = until("a write without the old leader", async || {
            let first = writes.borrow().iter().find(|it| it.sent > dead).map(|it| it.acknowledged);
            first.context("none was acknowledged")
        });
        let pause = (resumed.await? - killed).as_millis();
        let new = cluster.masters[until("a leader", async || leader(members).await).await?].name;
        let after = rate().await;
        passed(&format!(
            "{new} leads; writes paused for {pause} ms, and go on at {after:.0} a second"
        ));
        stop.trigger();
        anyhow::Ok(())
    };
    let writers = join_all((0..WRITERS).map(|writer| write(writer, members, &writes, &stop)));
    tokio::try_join!(killing, async { Ok(writers.await) })?;
    Ok(writes.into_inner())
}

/// Writes new keys until `stop`, and moves to the next member after an error.
async fn write(
    writer: usize,
    members: &[Connection],
    writes: &RefCell<Vec<Write>>,
    stop: &Shutdown,
) {
    let mut member = writer;
    for number in (0_u64..).take_while(|_| !stop.is_triggered()) {
        let (key, sent) = (format!("{PREFIX}{writer}-{number}"), clock::now());
        if members[member % members.len()].put(key.as_bytes(), key.clone().into(), 0).await.is_ok()
        {
            writes.borrow_mut().push(Write { key, sent, acknowledged: clock::now() });
        } else {
            member += 1;
            tokio::time::sleep(POLL / 10).await;
        }
    }
}

async fn leader(members: &[Connection]) -> anyhow::Result<usize> {
    let mut statuses = join_all(members.iter().map(Connection::status)).await.into_iter();
    statuses
        .position(|it| it.is_ok_and(|it| it.header.is_some_and(|own| own.member_id == it.leader)))
        .context("no member leads")
}

/// The keys that have the right value, in the order of their revisions.
async fn stored_keys(member: &Connection) -> anyhow::Result<Vec<String>> {
    let mut pairs: Vec<_> = member.scan(PREFIX, 0).try_collect().await?;
    pairs.retain(|it| it.key == it.value);
    pairs.sort_by_key(|it| it.mod_revision);
    Ok(pairs.iter().map(|it| String::from_utf8_lossy(&it.key).into_owned()).collect())
}

/// There may be more keys: a write whose answer was lost can have been committed.
fn check_writes(writes: &[Write], stored: &[String]) -> anyhow::Result<()> {
    let stored: HashSet<_> = stored.iter().collect();
    let lost = writes.iter().filter(|it| !stored.contains(&it.key)).count();
    ensure!(lost == 0, "{lost} of {} acknowledged writes are missing", writes.len());
    Ok(())
}

/// Collects the keys from the output of `kv watch`, which has a line each for type, key and value.
async fn read_events(
    output: ChildStdout,
    keys: &RefCell<Vec<String>>,
) -> anyhow::Result<Infallible> {
    let mut lines = BufReader::new(output).lines();
    let mut next = async || lines.next_line().await?.context("the watch ended");
    loop {
        let (kind, key, value) = (next().await?, next().await?, next().await?);
        let is_as_written = kind == "PUT" && key == value;
        keys.borrow_mut().push(if is_as_written { key } else { format!("{kind} {key} {value}") });
    }
}

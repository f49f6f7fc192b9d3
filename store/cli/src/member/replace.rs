//! `kijabi store member replace`: replaces a member that has lost its data.
//!
//! The old ID is removed before the new one is added, because a member without its votes and log
//! must never rejoin under its old ID. Each step is skipped if an earlier run completed it.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use kijabi_common::clock;
use kijabi_common::terminal::say;
use kijabi_proto::{EtcdError, etcdserverpb as pb};
use kijabi_server::config::{self, Config, Parsed};
use kijabi_store_client::{Client, Error, initial_cluster};
use tonic::Code;

use crate::host::Host;
use crate::{runtime, serve};

const PROMOTE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a change waits until the other members have been connected for long enough.
const SETTLE_LIMIT: Duration = Duration::from_secs(15);

#[derive(Args, Debug)]
pub(crate) struct Replace {
    /// The member's name or id.
    member: String,
    /// Its peer URLs, if an earlier run has removed it already.
    #[arg(long, value_delimiter = ',')]
    peer_urls: Vec<String>,
    /// Replace it though it answers.
    #[arg(long)]
    force: bool,
    /// The flags the member runs with (etcd's, without `--name` and `--initial-*`): it is started
    /// with them in this process. Without any, the command that starts it is printed.
    #[arg(last = true)]
    pub(crate) flags: Vec<String>,
}

/// The replacement member.
struct Successor {
    name: String,
    id: u64,
    peer_urls: Vec<String>,
    initial_cluster: String,
}

impl Successor {
    fn flags(&self) -> [String; 4] {
        [
            format!("--name={}", self.name),
            format!("--initial-advertise-peer-urls={}", self.peer_urls.join(",")),
            format!("--initial-cluster={}", self.initial_cluster),
            "--initial-cluster-state=existing".into(),
        ]
    }
}

pub(crate) fn run(host: &Host, access: Client, replace: Replace) -> anyhow::Result<()> {
    if replace.flags.is_empty() {
        return runtime::block_on(async move {
            let successor = exchange(&access, &replace).await?;
            say(format_args!("start it on its empty directory with its usual flags and"));
            say(format_args!("  {} store {}", host.name, successor.flags().join(" ")));
            promote(&access, &successor).await
        });
    }
    // Reject bad flags or a non-empty data directory before changing anything.
    let (config, _) = parse(&replace.flags, &[])?;
    (host.check_data_dir)(&config.data_dir)?;
    check_data_dir(&config)?;
    let successor = runtime::block_on(exchange(&access, &replace))?;
    let (config, options) = parse(&replace.flags, &successor.flags())?;
    kijabi_server::logging::init(&config)?;
    runtime::run(|shutdown| async move {
        let promoting = async {
            if let Err(error) = promote(&access, &successor).await {
                eprintln!("{} store member: {error:#}", host.name);
            }
            std::future::pending::<anyhow::Result<()>>().await
        };
        tokio::select! {
            ended = serve::serve(config, options, shutdown) => ended,
            never = promoting => never,
        }
    })
}

fn parse(flags: &[String], more: &[String]) -> anyhow::Result<(Config, config::Options)> {
    let environment = std::env::vars_os()
        .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into()));
    let is_file = |flag: &String| flag.trim_start_matches('-').starts_with("config-file");
    ensure!(!flags.iter().any(is_file), "--config-file is not supported here; pass etcd's flags");
    match config::parse_with_options(flags.iter().chain(more).cloned(), environment)? {
        (Parsed::Run(config), options) => Ok((*config, options)),
        (Parsed::Version | Parsed::Help, _) => bail!("the flags do not start a member"),
    }
}

fn check_data_dir(config: &Config) -> anyhow::Result<()> {
    let member = config.data_dir.join("member");
    ensure!(
        !member.exists(),
        "{} has data; a member that lost its data starts on an empty directory, so move it away first",
        member.display()
    );
    Ok(())
}

/// Removes the old member and adds the new one.
async fn exchange(access: &Client, replace: &Replace) -> anyhow::Result<Successor> {
    let mut client = access.any().await?;
    let members = client.members().await?;
    let (name, urls) = match find(&members, &replace.member) {
        Some(old) => {
            let name = if old.name.is_empty() { &replace.member } else { &old.name };
            (name.clone(), old.peer_ur_ls.clone())
        }
        None if replace.peer_urls.is_empty() => bail!(
            "there is no member {}; if an earlier run removed it, give --peer-urls",
            replace.member
        ),
        None => (replace.member.clone(), replace.peer_urls.clone()),
    };
    // One that was added by an earlier run and never started needs no replacing.
    let is_waiting = |member: &&pb::Member| member.name.is_empty() && member.peer_ur_ls == urls;
    if let Some(waiting) = members.iter().find(is_waiting) {
        say(format_args!("member {:x} waits to be started", waiting.id));
        return Ok(successor(name, urls, waiting.id, &members));
    }
    if let Some(old) = find(&members, &replace.member) {
        if !replace.force {
            ensure!(
                !access.is_alive(old).await,
                "member {:x} ({}) answers; stop it first, or use --force",
                old.id,
                old.name
            );
        }
        // A member stops answering once it is removed.
        let others: Vec<_> = access.urls().into_iter().filter(|url| *url != client.url).collect();
        if !others.is_empty() && client.member_id().await? == old.id {
            client = access.at(others).any().await?;
        }
        with_retries(|| client.remove(old.id))
            .await
            .with_context(|| format!("removing member {:x}", old.id))?;
        say(format_args!("member {:x} ({name}) removed", old.id));
    }
    let added =
        with_retries(|| client.add(urls.clone(), true)).await.context("adding the new member")?;
    let id = added.member.context("the answer names no member")?.id;
    say(format_args!("member {id:x} ({name}) added as a learner"));
    Ok(successor(name, urls, id, &added.members))
}

/// Retries a membership change while the leader reports an unhealthy cluster, which is common: a
/// disk is often lost in a restart that has only just happened.
async fn with_retries<T, F>(change: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let deadline = clock::now() + SETTLE_LIMIT;
    loop {
        match change().await {
            Err(error) if error.is(EtcdError::Unhealthy) && clock::now() < deadline => {
                tokio::time::sleep(PROMOTE_INTERVAL).await;
            }
            result => return result,
        }
    }
}

fn successor(name: String, peer_urls: Vec<String>, id: u64, members: &[pb::Member]) -> Successor {
    let initial_cluster = initial_cluster(&name, id, members);
    Successor { name, id, peer_urls, initial_cluster }
}

fn find<'a>(members: &'a [pb::Member], wanted: &str) -> Option<&'a pb::Member> {
    let by_name = members.iter().find(|member| member.name == wanted);
    let id = u64::from_str_radix(wanted, 16).ok();
    by_name.or_else(|| members.iter().find(|member| Some(member.id) == id))
}

/// Waits until the new member has caught up, and makes it a voter.
async fn promote(access: &Client, successor: &Successor) -> anyhow::Result<()> {
    let id = successor.id;
    loop {
        // The endpoints may be down briefly.
        if let Ok(client) = access.any().await {
            match client.promote(id).await {
                Ok(_) => {
                    say(format_args!("member {id:x} has caught up and votes"));
                    return Ok(());
                }
                Err(error) if error.is(EtcdError::MemberNotLearner) => return Ok(()),
                Err(error) if error.is(EtcdError::LearnerNotReady) => {}
                Err(Error::Failed {
                    code: Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded,
                    ..
                }) => {}
                Err(error) => bail!("member {id:x} was not promoted: {}", error.reason()),
            }
        }
        tokio::time::sleep(PROMOTE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_found_by_name_or_id() {
        let member = |id, name: &str| pb::Member { id, name: name.into(), ..pb::Member::default() };
        let members = [member(0xab, "one"), member(0xcd, "ab")];
        assert_eq!(find(&members, "one").unwrap().id, 0xab);
        assert_eq!(find(&members, "ab").unwrap().id, 0xcd, "a name comes first");
        assert_eq!(find(&members, "cd").unwrap().id, 0xcd);
        assert!(find(&members, "zz").is_none());
    }

    #[test]
    fn a_folder_with_data_is_not_started_on() {
        let dir = tempfile::tempdir().unwrap();
        let flags = [format!("--data-dir={}", dir.path().display())];
        let (config, _) = parse(&flags, &[]).unwrap();
        check_data_dir(&config).unwrap();
        std::fs::create_dir(dir.path().join("member")).unwrap();
        let error = check_data_dir(&config).unwrap_err().to_string();
        assert!(error.contains("has data"), "{error}");
        assert!(parse(&["--config-file=x".into()], &[]).is_err());
    }
}

//! `kijabi store member`: manages store membership over the etcd API. Member IDs are hexadecimal,
//! as in etcdctl.

mod replace;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use kijabi_common::terminal::say;
use kijabi_proto::etcdserverpb as pb;
use kijabi_store_client::{Client, Connection, StoreFlags, initial_cluster};

use crate::host::Host;
use crate::output::plain;
use crate::runtime;

/// List, add, remove, promote, update or replace the members of a store.
#[derive(Debug, Parser)]
#[command(name = "kijabi store member", version)]
#[command(mut_arg("endpoints", |it| it.default_value("http://127.0.0.1:2379")))]
#[command(mut_arg("command_timeout", |it| it.default_value("10s")))]
struct Cli {
    #[command(flatten)]
    flags: StoreFlags,
    /// Data directory of a control plane machine, whose member is asked unless --endpoints is given.
    #[arg(long, global = true, env = "KIJABI_DATA", default_value = "/var/lib/kijabi")]
    data_dir: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Print the members.
    List,
    /// Add a member, and print the settings to start it with.
    Add {
        /// The new member's name.
        name: String,
        /// Where the other members will reach it, separated by commas.
        #[arg(long, value_delimiter = ',', required = true)]
        peer_urls: Vec<String>,
        /// Add it as a learner, which does not vote until it is promoted.
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member.
    Remove {
        /// Its id.
        #[arg(value_parser = parse_id)]
        id: u64,
    },
    /// Promote a learner that has caught up to a voter.
    Promote {
        /// Its id.
        #[arg(value_parser = parse_id)]
        id: u64,
    },
    /// Give a member other peer URLs.
    Update {
        /// Its id.
        #[arg(value_parser = parse_id)]
        id: u64,
        /// Where the other members reach it from now on, separated by commas.
        #[arg(long, value_delimiter = ',', required = true)]
        peer_urls: Vec<String>,
    },
    /// Replace a member whose data is lost: remove it, add it again with the same URLs as a learner,
    /// start it on its empty directory, and make it a voter once it has caught up.
    Replace(replace::Replace),
}

fn parse_id(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16).map_err(|_| "not a hexadecimal member id".into())
}

/// The command with its flags, for manual pages and completion.
pub fn command() -> clap::Command {
    Cli::command().name("member")
}

/// Runs a subcommand on its own arguments.
pub(crate) fn main(host: &Host, arguments: &[OsString]) -> ExitCode {
    let name = format!("{} store member", host.name);
    let given = Cli::command().get_matches_from([&[OsString::from(&name)], arguments].concat());
    match run(host, &given) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{name}: {}", plain(&error));
            ExitCode::from(1)
        }
    }
}

fn run(host: &Host, given: &ArgMatches) -> anyhow::Result<()> {
    let Cli { flags: mut access, data_dir, command } =
        Cli::from_arg_matches(given).unwrap_or_else(|error| error.exit());
    let is_named = given.value_source("data_dir") == Some(ValueSource::CommandLine);
    if given.value_source("endpoints") == Some(ValueSource::DefaultValue)
        && let Some(own) = (host.machine_member)(&data_dir, is_named)?
    {
        (access.endpoints, access.cacert) = (own.endpoints, own.cacert);
        (access.cert, access.key) = (own.cert, own.key);
    }
    let store = Client::new(access);
    if let Command::Replace(replace) = command {
        return replace::run(host, store, replace);
    }
    runtime::block_on(async move {
        let client = store.any().await?;
        match command {
            Command::List => list(&client).await?,
            Command::Add { name, peer_urls, learner } => {
                let added = client.add(peer_urls, learner).await?;
                let member = added.member.context("the answer names no member")?;
                report(member.id, "added to", added.header);
                say(format_args!("\n{}", environment(&name, &member, &added.members)));
            }
            Command::Remove { id } => report(id, "removed from", client.remove(id).await?.header),
            Command::Promote { id } => report(id, "promoted in", client.promote(id).await?.header),
            Command::Update { id, peer_urls } => {
                report(id, "updated in", client.update(id, peer_urls).await?.header);
            }
            Command::Replace(_) => unreachable!("it has a runtime of its own"),
        }
        Ok(())
    })
}

/// Prints a change of members as etcdctl does.
fn report(id: u64, change: &str, header: Option<pb::ResponseHeader>) {
    let cluster = header.unwrap_or_default().cluster_id;
    say(format_args!("Member {id:16x} {change} cluster {cluster:16x}"));
}

async fn list(client: &Connection) -> anyhow::Result<()> {
    for member in client.members().await? {
        let state = if member.name.is_empty() { "unstarted" } else { "started" };
        say(format_args!(
            "{:x}, {state}, {}, {}, {}, {}",
            member.id,
            member.name,
            member.peer_ur_ls.join(","),
            member.client_ur_ls.join(","),
            member.is_learner
        ));
    }
    Ok(())
}

/// The environment for starting the added member, as etcdctl prints it.
fn environment(name: &str, member: &pb::Member, members: &[pb::Member]) -> String {
    let cluster = initial_cluster(name, member.id, members);
    let urls = member.peer_ur_ls.join(",");
    [
        format!("ETCD_NAME=\"{name}\""),
        format!("ETCD_INITIAL_CLUSTER=\"{cluster}\""),
        format!("ETCD_INITIAL_ADVERTISE_PEER_URLS=\"{urls}\""),
        "ETCD_INITIAL_CLUSTER_STATE=\"existing\"".to_owned(),
    ]
    .join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
        let given =
            ["member", "replace", "m3", "--endpoints=http://a:1,http://b:1", "--", "--data-dir=d"];
        let cli = Cli::try_parse_from(given).unwrap();
        assert_eq!(cli.flags.endpoints, ["http://a:1", "http://b:1"]);
        let Command::Replace(replace) = cli.command else { panic!("{:?}", cli.command) };
        assert_eq!(replace.flags, ["--data-dir=d"]);
        assert!(Cli::try_parse_from(["member", "remove", "xyz"]).is_err());
    }

    #[test]
    fn what_is_printed_starts_the_added_member() {
        let member = |id, name: &str, url: &str| pb::Member {
            id,
            name: name.into(),
            peer_ur_ls: vec![url.into()],
            ..pb::Member::default()
        };
        let members = [member(1, "m1", "http://a:1"), member(2, "", "http://b:1")];
        assert_eq!(
            environment("m2", &members[1], &members),
            "ETCD_NAME=\"m2\"\nETCD_INITIAL_CLUSTER=\"m1=http://a:1,m2=http://b:1\"\n\
             ETCD_INITIAL_ADVERTISE_PEER_URLS=\"http://b:1\"\nETCD_INITIAL_CLUSTER_STATE=\"existing\""
        );
    }
}

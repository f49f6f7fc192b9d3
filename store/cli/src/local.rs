//! `kijabi store local`: a throwaway cluster of the store in one process, without root.

use std::ffi::OsString;
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Parser;
use futures::future::{join_all, try_join_all};
use kijabi_common::tasks::Shutdown;
use kijabi_server::config::Options;
use kijabi_server::{Config, Member, embed};

use crate::host::Host;
use crate::runtime;

/// Run a throwaway cluster on 127.0.0.1 and print its endpoints; its data is removed when it ends.
#[derive(Debug, Parser)]
#[command(name = "local")]
pub struct Local {
    /// Number of members.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    members: u16,
    /// Client port of the first member; the others take the next ones. 0 picks free ports.
    #[arg(long, default_value_t = 2379, value_parser = clap::value_parser!(u16).range(..=65526))]
    port: u16,
}

pub(crate) fn main(host: &Host, arguments: &[OsString]) -> ExitCode {
    let name = format!("{} store local", host.name);
    let local = Local::parse_from([&[OsString::from(&name)], arguments].concat());
    let dir = tempfile::Builder::new().prefix("kijabi-store-").tempdir();
    let dir = dir.context("cannot create a temporary directory");
    match dir.and_then(|dir| runtime::run(|stop| local.serve(dir.path(), stop))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{name}: {error:#}");
            ExitCode::FAILURE
        }
    }
}

impl Local {
    async fn serve(&self, dir: &Path, stop: Shutdown) -> anyhow::Result<()> {
        let mut options = Options::default();
        options.compact_near_quota = true;
        let starts = (0..self.members)
            .map(|number| Member::start_with(self.config(dir, number), options.clone()));
        let members = tokio::select! {
            () = stop.wait() => return Ok(()),
            members = try_join_all(starts) => members?,
        };
        let urls: Vec<String> = members.iter().flat_map(Member::client_urls).collect();
        writeln!(std::io::stdout(), "export ETCDCTL_ENDPOINTS={}", urls.join(","))?;
        let ended = tokio::select! {
            () = stop.wait() => Ok(()),
            ended = try_join_all(members.iter().map(Member::wait)) => ended.map(drop),
        };
        join_all(members.iter().map(Member::shutdown)).await;
        ended.context("a member stopped itself")
    }

    /// Members reach each other over Unix sockets, whose addresses are known before they are bound.
    fn config(&self, dir: &Path, number: u16) -> Config {
        let peer = |number: u16| format!("unix://{}/m{number}.sock", dir.display());
        let all: Vec<_> = (0..self.members).map(|it| format!("m{it}={}", peer(it))).collect();
        let port = if self.port == 0 { 0 } else { self.port + number };
        Config {
            name: format!("m{number}"),
            listen_client_urls: vec![format!("http://127.0.0.1:{port}")],
            listen_peer_urls: vec![peer(number)],
            initial_advertise_peer_urls: vec![peer(number)],
            initial_cluster: all.join(","),
            ..embed::config(dir.join(format!("m{number}")))
        }
    }
}

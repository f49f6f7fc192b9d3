//! Lets pod traffic through the host's own firewall: Docker's, ufw, firewalld, or one written by hand.
//!
//! A packet must pass every table, so no rule in the agent's own can overrule another's `drop`. Each
//! input and forward chain that refuses by default gets rules that accept pod traffic. They come just
//! before that default, so that what an administrator has forbidden stays forbidden.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use kijabi_common::tasks;

use self::plan::Wanted;
use crate::command::{output, require, with_input};
use crate::nft::nft;
use crate::ruleset::{self, Hook, Table};
use crate::{Backend, Error, Monitor, Names};

/// The name of firewalld's table.
const FIREWALLD: &str = "firewalld";
/// Least time between two checks.
const PAUSE: Duration = Duration::from_millis(500);
/// How often iptables-legacy is checked, whose changes cannot be seen, and a failure is retried.
const POLL_EVERY: Duration = Duration::from_secs(3);
const CHAINS: [(&str, Hook); 2] = [("INPUT", Hook::Input), ("FORWARD", Hook::Forward)];

/// The programs that list and change the rules of one kind of iptables.
type Iptables = (&'static str, &'static str);
const IPTABLES_NFT: Iptables = ("iptables-nft", "iptables-nft-restore");
const IPTABLES_LEGACY: Iptables = ("iptables-legacy", "iptables-legacy-restore");

/// The rules of one agent in the host's firewall.
#[derive(Debug)]
pub struct Firewall {
    /// The names of the agent's devices.
    pub names: Names,
    /// The range of all pods. With `None` the agent's rules are removed.
    pub pods: Option<Ipv4Net>,
}

impl Firewall {
    /// Keeps the rules until dropped.
    pub async fn run(self, monitor: Arc<Monitor>) {
        self.run_for(Backend::default(), monitor).await;
    }

    /// The same, with the port of this backend's tunnel.
    pub async fn run_for(self, backend: Backend, monitor: Arc<Monitor>) {
        let Self { names, pods } = self;
        Rules { names, pods, port: backend.port() }.keep(monitor).await;
    }
}

struct Rules {
    names: Names,
    pods: Option<Ipv4Net>,
    port: u16,
}

impl Rules {
    async fn keep(self, monitor: Arc<Monitor>) {
        let (mut changes, mut checked) = (monitor.rules(), Vec::new());
        loop {
            changes.mark_unchanged();
            let outcome = self.apply(&mut checked).await;
            if self.pods.is_some() {
                monitor.report("let pods through the host's firewall", &outcome);
            }
            tokio::time::sleep(PAUSE).await;
            while tokio::time::timeout(POLL_EVERY, changes.changed()).await.is_err()
                && outcome.is_ok()
                && !uses_legacy("filter")
            {}
        }
    }

    /// Repairs all chains. `checked` has the fingerprints of the tables that were right the last time.
    async fn apply(&self, checked: &mut Vec<Vec<u64>>) -> Result<(), Error> {
        let tables = tasks::blocking(ruleset::foreign_tables).await;
        let tables = tables.ok().and_then(Result::ok).unwrap_or_default();
        let (before, mut outcome) = (std::mem::take(checked), Ok(()));
        for table in tables.iter().filter(|it| !it.chains.is_empty()) {
            let fingerprint = table.fingerprint();
            let done = if before.contains(&fingerprint) { Ok(()) } else { self.open(table).await };
            match done {
                Ok(()) => checked.push(fingerprint),
                Err(error) => outcome = Err(error),
            }
        }
        if uses_legacy("filter") && require(IPTABLES_LEGACY.0, "").is_ok() {
            let listing = output(IPTABLES_LEGACY.0, &["-w", "5", "-S"]).await?;
            self.open_iptables(IPTABLES_LEGACY, &listing).await?;
        }
        outcome
    }

    async fn open(&self, table: &Table) -> Result<(), Error> {
        // iptables refuses a whole table once it has a rule that only `nft` can write.
        let is_of_iptables = (table.family, table.name.as_str()) == ("ip", "filter")
            && table.chains.iter().all(|chain| CHAINS.iter().any(|it| it.0 == chain.name));
        if is_of_iptables && let Ok(listing) = output(IPTABLES_NFT.0, &["-S"]).await {
            return self.open_iptables(IPTABLES_NFT, &listing).await;
        }
        let commands = table.chains.iter().map(|it| self.wanted(it.hook).for_nft(table, it));
        let commands: String = commands.collect();
        match (nft(&commands).await, self.pods) {
            // From version 2.2 on, only firewalld itself can change its table.
            (Err(_), Some(pods)) if table.name == FIREWALLD => {
                output("firewall-cmd", &["--zone=trusted", &format!("--add-source={pods}")])
                    .await?;
                output("firewall-cmd", &[&format!("--add-port={}/udp", self.port)]).await.map(drop)
            }
            (outcome, _) => outcome,
        }
    }

    async fn open_iptables(&self, (_, restore): Iptables, listing: &str) -> Result<(), Error> {
        let lines =
            CHAINS.map(|(chain, hook)| self.wanted(hook).for_iptables(chain, listing)).concat();
        if lines.is_empty() {
            return Ok(());
        }
        tracing::info!("changing the rules for pods in iptables");
        with_input(restore, &["-w", "5", "--noflush"], &format!("*filter\n{lines}COMMIT\n")).await
    }

    fn wanted(&self, hook: Hook) -> Wanted {
        Wanted::new(&self.names, self.pods, self.port, hook)
    }
}

/// Whether iptables-legacy has this table.
pub(crate) fn uses_legacy(table: &str) -> bool {
    let tables = std::fs::read_to_string("/proc/net/ip_tables_names").unwrap_or_default();
    tables.lines().any(|it| it == table)
}

/// Removes the agent's rules, once it does not run any more.
pub async fn remove(names: &Names) -> Result<(), Error> {
    Rules { names: names.clone(), pods: None, port: 0 }.apply(&mut Vec::new()).await
}

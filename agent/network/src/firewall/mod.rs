//! Lets pod traffic through the host's own firewall: Docker's, ufw, firewalld, or one written by hand.
//!
//! A packet must pass every table, so no rule in the agent's own can overrule another's `drop`. Each
//! input and forward chain that refuses by default gets rules that accept pod traffic. They come just
//! before that default, so that what an administrator has forbidden stays forbidden.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use kijabi_common::ip::{Family, IpNet, OfFamily as _};
use kijabi_common::tasks;

use self::plan::Wanted;
use crate::command::{output, require, with_input};
use crate::nft::{Syntax as _, nft};
use crate::ruleset::{self, Hook, Table};
use crate::{Error, Monitor, Names, PodNetwork};

/// The name of firewalld's table.
const FIREWALLD: &str = "firewalld";
/// Least time between two checks.
const PAUSE: Duration = Duration::from_millis(500);
/// How often iptables-legacy is checked, whose changes cannot be seen, and a failure is retried.
const POLL_EVERY: Duration = Duration::from_secs(3);
const CHAINS: [(&str, Hook); 2] = [("INPUT", Hook::Input), ("FORWARD", Hook::Forward)];

/// The programs that list and change the rules of one kind of iptables.
type Iptables = (&'static str, &'static str);

fn iptables_nft(family: Family) -> Iptables {
    family
        .pick(("iptables-nft", "iptables-nft-restore"), ("ip6tables-nft", "ip6tables-nft-restore"))
}

fn iptables_legacy(family: Family) -> Iptables {
    let ipv6 = ("ip6tables-legacy", "ip6tables-legacy-restore");
    family.pick(("iptables-legacy", "iptables-legacy-restore"), ipv6)
}

impl PodNetwork {
    /// Keeps the rules in the host's firewall until dropped. Unless they `are_wanted`, it removes them.
    pub async fn keep_firewall(self, are_wanted: bool, monitor: Arc<Monitor>) {
        let pods = self.pods.iter().filter(|_| are_wanted).map(|it| self.cluster_of(it)).collect();
        Rules { names: self.names, pods, port: self.backend.port() }.keep(monitor).await;
    }
}

/// The rules of one agent.
pub(crate) struct Rules {
    pub(crate) names: Names,
    /// The ranges of all pods. Without any the agent's rules are removed.
    pub(crate) pods: Vec<IpNet>,
    /// The tunnel's.
    pub(crate) port: u16,
}

impl Rules {
    pub(crate) async fn keep(self, monitor: Arc<Monitor>) {
        let (mut changes, mut checked) = (monitor.rules(), Vec::new());
        loop {
            changes.mark_unchanged();
            let outcome = self.apply(&mut checked).await;
            if !self.pods.is_empty() {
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
        for family in Family::ALL.into_iter().filter(|it| has_legacy(*it, "filter")) {
            let programs = iptables_legacy(family);
            if require(programs.0, "").is_ok() {
                let listing = output(programs.0, &["-w", "5", "-S"]).await?;
                self.open_iptables(family, programs, &listing).await?;
            }
        }
        outcome
    }

    async fn open(&self, table: &Table) -> Result<(), Error> {
        // iptables refuses a whole table once it has a rule that only `nft` can write.
        let is_of_iptables = table.name == "filter"
            && table.chains.iter().all(|chain| CHAINS.iter().any(|it| it.0 == chain.name));
        if let Some(family) = Family::ALL.into_iter().find(|it| it.ip() == table.family)
            && is_of_iptables
            && let Ok(listing) = output(iptables_nft(family).0, &["-S"]).await
        {
            return self.open_iptables(family, iptables_nft(family), &listing).await;
        }
        let wanted = |hook| self.wanted(hook, |family| table.sees(family));
        let commands: String =
            table.chains.iter().map(|it| wanted(it.hook).for_nft(table, it)).collect();
        match nft(&commands).await {
            // From version 2.2 on, only firewalld itself can change its table.
            Err(_) if table.name == FIREWALLD && !self.pods.is_empty() => {
                for pods in &self.pods {
                    output("firewall-cmd", &["--zone=trusted", &format!("--add-source={pods}")])
                        .await?;
                }
                output("firewall-cmd", &[&format!("--add-port={}/udp", self.port)]).await.map(drop)
            }
            outcome => outcome,
        }
    }

    async fn open_iptables(
        &self,
        family: Family,
        (_, restore): Iptables,
        listing: &str,
    ) -> Result<(), Error> {
        let wanted = |hook| self.wanted(hook, |it| it == family);
        let lines = CHAINS.map(|(chain, hook)| wanted(hook).for_iptables(chain, listing)).concat();
        if lines.is_empty() {
            return Ok(());
        }
        tracing::info!("changing the rules for pods in iptables");
        with_input(restore, &["-w", "5", "--noflush"], &format!("*filter\n{lines}COMMIT\n")).await
    }

    /// For a chain that `sees` some families.
    fn wanted(&self, hook: Hook, sees: impl Fn(Family) -> bool) -> Wanted {
        let pods: Vec<_> = self.pods.iter().copied().filter(|it| sees(it.family())).collect();
        Wanted::new(&self.names, &pods, self.port, hook)
    }
}

/// Whether iptables-legacy has this table in any family.
pub(crate) fn uses_legacy(table: &str) -> bool {
    Family::ALL.into_iter().any(|family| has_legacy(family, table))
}

fn has_legacy(family: Family, table: &str) -> bool {
    let tables = std::fs::read_to_string(format!("/proc/net/{}_tables_names", family.ip()));
    tables.unwrap_or_default().lines().any(|it| it == table)
}

/// Removes the agent's rules, once it does not run any more.
pub async fn remove(names: &Names) -> Result<(), Error> {
    Rules { names: names.clone(), pods: Vec::new(), port: 0 }.apply(&mut Vec::new()).await
}

//! A second table with the same rules, which `nft flush ruleset` cannot remove (see `owner.rs`).
//!
//! A connection has to pass both, so this one must never lag: if it cannot be written, it is removed.
//! The first table remains for kernels before 5.12, and for when somebody kills the owner.

use super::plan::Rules;
use super::table::{self, Leftovers};
use crate::bridge::{has_ipv6, link_local_chain};
use crate::owner::Owner;
use crate::{Error, Names};

/// `nft` remembers every line that it has read, so it is replaced after so many transactions.
const TRANSACTIONS_MAX: usize = 10_000;

#[derive(Debug)]
pub(super) struct OwnedCopy {
    owner: Owner,
    table: String,
    bridge: String,
    /// Transactions since the owner was started or adopted.
    transactions: usize,
    /// Until it is next written whole, there is no copy.
    has_failed: bool,
}

impl OwnedCopy {
    pub(super) fn new(names: &Names) -> Self {
        Self {
            owner: Owner::new(&names.dir),
            table: format!("{}-owned", super::table_name(names)),
            bridge: names.bridge(),
            transactions: 0,
            has_failed: false,
        }
    }

    /// Writes the whole table. Without rules, no process is left.
    pub(super) async fn replace(&mut self, rules: &Rules) -> Result<(), Error> {
        let is_empty = *rules == Rules::default();
        if is_empty || self.transactions > TRANSACTIONS_MAX {
            self.transactions = 0;
            self.owner.stop().await?;
        }
        if is_empty {
            return Ok(());
        }
        let outcome = self.owner.apply(&self.whole(rules)).await;
        let had_failed = std::mem::replace(&mut self.has_failed, outcome.is_err());
        let Err(error) = outcome else { return Ok(()) };
        if !had_failed {
            tracing::warn!(%error, "`nft flush ruleset` would suspend network policies for a moment");
        }
        self.owner.stop().await
    }

    pub(super) async fn change(&mut self, old: &Rules, new: &Rules) -> Result<(), Error> {
        let commands = table::change(&self.table, old, new);
        if self.has_failed || commands.is_empty() {
            return Ok(());
        }
        self.transactions += 1;
        match self.owner.apply(&commands).await {
            Ok(()) => Ok(()),
            Err(_) => self.replace(new).await,
        }
    }

    /// What cannot be removed does no harm, and goes when the table is next written whole.
    pub(super) async fn remove(&self, leftovers: &Leftovers) {
        if !self.has_failed && *leftovers != Leftovers::default() {
            let _ = self.owner.apply(&leftovers.commands(&self.table)).await;
        }
    }

    fn whole(&self, rules: &Rules) -> String {
        let name = &self.table;
        let anew = |family: &str, chains: &str| {
            let add = format!("add table {family} {name} {{ flags owner; }}\n");
            format!(
                "{add}delete table {family} {name}\ntable {family} {name} {{ flags owner;\n{chains}}}\n"
            )
        };
        let ipv6 = has_ipv6().then(|| anew("ip6", &link_local_chain(&self.bridge)));
        [anew("ip", ""), table::contents(name, rules), ipv6.unwrap_or_default()].concat()
    }
}

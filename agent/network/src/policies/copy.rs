//! A second table with the same rules, which `nft flush ruleset` cannot remove (see `owner.rs`).
//!
//! A connection has to pass both, so this one must never lag: if it cannot be written, it is removed.
//! The first table remains for kernels before 5.12, and for when somebody kills the owner.

use kijabi_common::ip::Family;

use super::plan::Rules;
use super::rule_set::{RuleSet, removal};
use super::table::{self, Leftovers};
use crate::bridge::{configured_ranges, link_local_chain};
use crate::nft::{self, TableId};
use crate::owner::Owner;
use crate::{Error, Names};

/// `nft` remembers every line that it has read, so it is replaced after so many transactions.
const TRANSACTIONS_MAX: usize = 10_000;

#[derive(Debug)]
pub(super) struct OwnedCopy {
    owner: Owner,
    table: String,
    names: Names,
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
            names: names.clone(),
            transactions: 0,
            has_failed: false,
        }
    }

    /// Writes the whole table. Without rules, no process is left.
    pub(super) async fn replace(&mut self, rules: &RuleSet) -> Result<(), Error> {
        let is_empty = rules.is_empty();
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

    pub(super) async fn change(&mut self, old: &RuleSet, new: &RuleSet) -> Result<(), Error> {
        let commands = new.change_from(old, &self.table);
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
    pub(super) async fn remove(&self, leftovers: &[Leftovers; 2]) {
        let commands = removal(leftovers, &self.table);
        if !self.has_failed && !commands.is_empty() {
            let _ = self.owner.apply(&commands).await;
        }
    }

    fn whole(&self, rules: &RuleSet) -> String {
        let has_ipv6_pods = configured_ranges(&self.names).is_some_and(|it| it.has(Family::V6));
        let guard = link_local_chain(&self.names.bridge(), has_ipv6_pods);
        let anew = |family: Family| {
            let (id, rules) = (TableId::new(family, &self.table), rules.of(family));
            let contents = (*rules != Rules::default()).then(|| table::contents(&id, rules));
            format!(
                "add table {id} {{ flags owner; }}\ndelete table {id}\n\
                 table {id} {{ flags owner;\n{}}}\n{}",
                family.pick("", &guard),
                contents.unwrap_or_default()
            )
        };
        nft::families().map(anew).collect()
    }
}

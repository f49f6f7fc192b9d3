//! The rules of both families. Each has a table of the same name, and one transaction changes both.

use kijabi_common::ip::Family;

use super::plan::Rules;
use super::table::{self, Leftovers};
use crate::nft::{self, TableId};

/// In the order of [`Family::ALL`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RuleSet(pub(super) [Rules; 2]);

impl RuleSet {
    pub(super) fn of(&self, family: Family) -> &Rules {
        &self.0[family.pick(0, 1)]
    }

    /// The families that have a table.
    pub(super) fn families(&self) -> impl Iterator<Item = Family> {
        Family::ALL.into_iter().filter(|it| *self.of(*it) != Rules::default())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.families().next().is_none()
    }

    /// The transaction that creates or replaces the tables.
    pub(super) fn whole(&self, name: &str) -> String {
        nft::families().map(|it| table::whole(&TableId::new(it, name), self.of(it))).collect()
    }

    /// The transaction that leads here from rules with the same tables.
    pub(super) fn change_from(&self, old: &Self, name: &str) -> String {
        let change = |it| table::change(&TableId::new(it, name), old.of(it), self.of(it));
        self.families().map(change).collect()
    }
}

/// The transaction that removes what changes have left over in each family.
pub(super) fn removal(leftovers: &[Leftovers; 2], name: &str) -> String {
    let each = Family::ALL.into_iter().zip(leftovers);
    each.map(|(family, it)| it.commands(&TableId::new(family, name))).collect()
}

//! A small nftables table that is rewritten whole when its content changes or it is removed.

use kijabi_common::ip::Family;

use crate::Error;
use crate::nft::{TableId, nft};
use crate::ruleset::TableStamp;

#[derive(Debug)]
pub(crate) struct ManagedTable {
    id: TableId,
    chain: &'static str,
    written: Option<(String, TableStamp)>,
}

impl ManagedTable {
    /// `chain` is one of its chains that always has rules.
    pub(crate) fn new(family: Family, name: &str, chain: &'static str) -> Self {
        Self { id: TableId::new(family, name), chain, written: None }
    }

    /// Makes sure that the kernel has the table with this content.
    pub(crate) async fn ensure(&mut self, content: String) -> Result<(), Error> {
        let Self { id, chain, written } = self;
        if let Some((_, table)) = written.as_ref().filter(|it| it.0 == content) {
            if !table.is_lost().await {
                return Ok(());
            }
            tracing::warn!(table = %id, "a table was removed; restoring it");
        }
        *written = None;
        nft(&format!("{}table {id} {{\n{content}}}\n", id.deletion())).await?;
        *written = Some((content, TableStamp::note(id, chain).await));
        Ok(())
    }
}

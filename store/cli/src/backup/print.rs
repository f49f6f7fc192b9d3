//! Prints results as etcdutl does: as one line, a table or JSON, with sizes in decimal units.

use std::io::Write as _;
use std::path::Path;

use anyhow::Context as _;
use comfy_table::presets::ASCII_FULL_CONDENSED;
use comfy_table::{LineStyle, Table};
use kijabi_common::size::size;
use kijabi_server::backup::{KvHash, Restored};
use kijabi_snapshot::FileStatus;

use super::flags::Format;

pub(super) fn status(status: &FileStatus, format: Format) -> anyhow::Result<()> {
    let row = vec![
        format!("{:x}", status.hash),
        status.revision.to_string(),
        status.total_key.to_string(),
        size(status.total_size),
        status.version.clone(),
    ];
    let heads = ["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"];
    print(&heads, &[row], &serde_json::to_value(status)?, format)
}

pub(super) fn restored(restored: &Restored, data_dir: &Path, format: Format) -> anyhow::Result<()> {
    let row = vec![
        data_dir.display().to_string(),
        format!("{:x}", restored.member_id),
        format!("{:x}", restored.cluster_id),
        restored.revision.to_string(),
        restored.compacted.to_string(),
        restored.replayed.to_string(),
    ];
    let heads =
        ["DATA DIR", "MEMBER ID", "CLUSTER ID", "REVISION", "COMPACT REVISION", "LOG ENTRIES"];
    print(&heads, &[row], &serde_json::to_value(restored)?, format)
}

pub(super) fn hashes(hashes: &[(String, KvHash)], format: Format) -> anyhow::Result<()> {
    let rows: Vec<Vec<String>> = hashes
        .iter()
        .map(|(name, hash)| {
            let KvHash { hash, revision, compacted, .. } = hash;
            vec![name.clone(), hash.to_string(), revision.to_string(), compacted.to_string()]
        })
        .collect();
    let json: Vec<serde_json::Value> = hashes
        .iter()
        .map(|(name, KvHash { hash, revision, compacted, .. })| {
            let hash =
                serde_json::json!({"hash": hash, "revision": revision, "compacted": compacted});
            serde_json::json!({ "endpoint": name, "hashKV": hash })
        })
        .collect();
    let heads = ["ENDPOINT", "HASH", "HASH REVISION", "COMPACT REVISION"];
    print(&heads, &rows, &serde_json::Value::Array(json), format)
}

/// Prints `rows`, or `json` if that is the format.
pub fn print(
    heads: &[&str],
    rows: &[Vec<String>],
    json: &serde_json::Value,
    format: Format,
) -> anyhow::Result<()> {
    let text = match format {
        Format::Simple => rows.iter().map(|row| row.join(", ") + "\n").collect(),
        Format::Table => table(heads, rows),
        Format::Json => format!("{json}\n"),
    };
    let mut out = std::io::stdout();
    out.write_all(text.as_bytes()).and_then(|()| out.flush()).context("cannot print the result")
}

fn table(heads: &[&str], rows: &[Vec<String>]) -> String {
    let style = ASCII_FULL_CONDENSED.header_separator(LineStyle::new('+', '-', '+', '+'));
    format!("{}\n", Table::new().load_style(style).set_header(heads).add_rows(rows))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_as_wide_as_their_widest_cell() {
        let text = table(&["A", "LONG"], &[vec!["wide".into(), "1".into()]]);
        let expected =
            "+------+------+\n| A    | LONG |\n+------+------+\n| wide | 1    |\n+------+------+\n";
        assert_eq!(text, expected);
    }
}

//! Staged parts, and the state that a staged snapshot becomes.
//!
//! A part is checked when it is staged: an error in the rebuild would stop every member.

use std::ops::ControlFlow;

use kijabi_proto::standby::{Part, Row};
use prost::Message as _;

use super::{REFUSED, users};
use crate::error::Error;
use crate::exchange::{Bucket, Taking};
use crate::meta;
use crate::state::{StateBatch, StateError, StateView, Table};

/// The range of the parts' keys in [`Table::Cluster`].
const PARTS: &[u8] = b"standby/part/";
const PARTS_END: &[u8] = b"standby/part0";

pub(super) fn part_key(number: u64) -> Vec<u8> {
    [PARTS, &number.to_be_bytes()].concat()
}

pub(super) fn read_part(state: &dyn StateView, number: u64) -> Result<Part, StateError> {
    let part = state.get(Table::Cluster, &part_key(number))?;
    let part = part.and_then(|bytes| Part::decode(bytes).ok());
    part.ok_or_else(|| StateError(format!("staged part {number} is missing or damaged")))
}

/// Refuses a part whose rows cannot be imported.
pub(super) fn check(part: &Part) -> Result<(), Error> {
    let rows = import(&mut Taking::default(), &part.rows).map_err(|_| REFUSED)?;
    users::open(&rows).map(drop)
}

pub(super) fn import(importer: &mut Taking, rows: &[Row]) -> Result<StateBatch, StateError> {
    let mut batch = StateBatch::default();
    for Row { bucket, key, value } in rows {
        // The source's alarms are not the standby's.
        let known = Bucket::of_name(bucket.as_bytes()).filter(|it| *it != Bucket::Alarm);
        let known = known.ok_or_else(|| StateError(format!("bucket {bucket:?} is not copied")))?;
        importer
            .row(known, key, value, &mut batch)
            .map_err(|error| StateError(error.to_string()))?;
    }
    Ok(batch)
}

/// Writes a new state, a part at a time: the keys, leases and users of the snapshot that is staged
/// in `old`, and everything else of `old` itself.
pub fn rebuild(
    old: &dyn StateView,
    parts: u64,
    write: &mut dyn FnMut(&StateBatch) -> Result<(), StateError>,
) -> Result<(), StateError> {
    const REPLACED: [&[u8]; 3] = [meta::REVISION, meta::COMPACT_SCHEDULED, meta::COMPACT_FINISHED];
    let mut importer = Taking::default();
    for number in 0..parts {
        write(&import(&mut importer, &read_part(old, number)?.rows)?)?;
    }
    let mut batch = StateBatch::default();
    let ranges = [
        (Table::Meta, &[][..], None),
        (Table::Cluster, &[], Some(PARTS)),
        (Table::Cluster, PARTS_END, None),
    ];
    for (table, from, to) in ranges {
        old.scan(table, from, to, &mut |key, value| {
            let is_replaced =
                if table == Table::Meta { REPLACED.contains(&key) } else { users::is_row(key) };
            if !is_replaced {
                batch.put(table, key, value.to_vec());
            }
            ControlFlow::Continue(())
        })?;
    }
    importer.finish(&mut batch);
    write(&batch)
}

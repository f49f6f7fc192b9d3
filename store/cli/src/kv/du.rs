//! `kijabi kv du`: keys and bytes by prefix, from Kijabi's index, or else by reading all keys.

use bytes::Bytes;
use kijabi_common::size::size;
use kijabi_common::table::columns;
use kijabi_proto::etcdserverpb::RangeRequest;
use kijabi_proto::usage::usage_client::UsageClient;
use kijabi_proto::usage::{Size, SizesRequest};
use kijabi_server::usage::{Busiest, Sum as _};
use kijabi_store_client::{Connection, Error};
use prost::Message as _;
use serde_json::{Value, json};
use tonic::Code;

use super::flags::{Format, Groups, Kv};
use super::print;

const ROWS_MAX: usize = 100_000;
/// A page of etcd's keys begins small, and grows while it stays below the target.
const PAGE_KEYS_MIN: i64 = 8;
const PAGE_KEYS_MAX: i64 = 2_048;
const PAGE_BYTES_TARGET: usize = 2 << 20;
const PAGE_BYTES_MAX: usize = 32 << 20;

struct Sums {
    groups: Busiest<Vec<u8>, Size>,
    total: Size,
    revision: i64,
}

impl Sums {
    fn add(&mut self, group: &[u8], size: &Size) {
        self.groups.update(group, |row| row.add(size));
        self.total.add(size);
    }
}

pub(super) async fn run(kv: &Kv, flags: &Groups) -> anyhow::Result<()> {
    let member = kv.member().await?;
    let mut sums = Sums { groups: Busiest::new(ROWS_MAX), total: Size::default(), revision: 0 };
    let has_old = from_index(flags, &member, &mut sums).await?;
    if !has_old {
        // etcd has no call of ours that would ask for the role root.
        member.check_rights().await?;
        from_keys(flags, &member, &mut sums).await?;
    }
    let (mut rows, total) = (sums.groups.sorted(), sums.total);
    rows.truncate(flags.limit());
    let mut shown = Size::default();
    for (_, size) in &rows {
        shown.add(size);
    }
    let others = Size {
        keys: total.keys - shown.keys,
        bytes: total.bytes - shown.bytes,
        old_revisions: total.old_revisions - shown.old_revisions,
        old_bytes: total.old_bytes - shown.old_bytes,
        ..Size::default()
    };
    if kv.output == Format::Json {
        let object = |it: &Size| {
            let [revisions, bytes] =
                [it.old_revisions, it.old_bytes].map(|it| has_old.then_some(it));
            json!({"keys": it.keys, "bytes": it.bytes, "old_revisions": revisions, "old_bytes": bytes})
        };
        let prefixes: Value =
            rows.iter().map(|(prefix, it)| print::with_prefix(object(it), prefix)).collect();
        let all = json!({"revision": sums.revision, "prefixes": prefixes, "others": object(&others), "total": object(&total)});
        return Ok(print::line(all)?);
    }
    let numbers = if has_old { 4 } else { 2 };
    let line = |name: String, it: &Size| {
        let all =
            [it.keys.to_string(), size(it.bytes), it.old_revisions.to_string(), size(it.old_bytes)];
        all.into_iter().take(numbers).chain([name]).collect::<Vec<_>>()
    };
    let heads =
        ["KEYS", "BYTES", "OLD REVISIONS", "OLD BYTES"].into_iter().take(numbers).chain(["PREFIX"]);
    let mut table = vec![heads.map(str::to_owned).collect()];
    table.extend(rows.iter().map(|(prefix, it)| line(print::cell(prefix), it)));
    table.extend((others != Size::default()).then(|| line("(others)".into(), &others)));
    table.push(line("(total)".into(), &total));
    print::lines(columns(&table, 2, 0..numbers).iter().map(String::as_bytes))?;
    if !has_old {
        eprintln!(
            "This store does not tell the sizes of its old revisions, so they are not counted."
        );
    }
    Ok(())
}

/// Returns false if the store has no such call.
async fn from_index(flags: &Groups, member: &Connection, sums: &mut Sums) -> anyhow::Result<bool> {
    let mut client = UsageClient::new(member.channel()).max_decoding_message_size(usize::MAX);
    let mut request =
        SizesRequest { grouping: Some((&flags.grouping()).into()), start: Bytes::new() };
    loop {
        let page = match member.call(client.sizes(request.clone())).await {
            Err(error) if error.has_code(Code::Unimplemented) && request.start.is_empty() => {
                return Ok(false);
            }
            page => page?,
        };
        page.sizes.iter().for_each(|it| sums.add(&it.group, it));
        (sums.revision, request.start) = (page.revision, page.next);
        if request.start.is_empty() {
            return Ok(true);
        }
    }
}

/// Reads at one revision, unless that is compacted meanwhile.
async fn from_keys(flags: &Groups, member: &Connection, sums: &mut Sums) -> anyhow::Result<()> {
    let ((key, range_end), grouping) = (flags.range(), flags.grouping());
    let mut request = RangeRequest { key, range_end, limit: PAGE_KEYS_MIN, ..Default::default() };
    loop {
        let bytes_max = if request.limit > 1 { PAGE_BYTES_MAX } else { usize::MAX };
        let mut client = member.kv().max_decoding_message_size(bytes_max);
        let page = match member.call(client.range(request.clone())).await {
            Ok(page) => page,
            Err(Error::Compacted) if request.revision > 0 => {
                request.revision = 0;
                continue;
            }
            Err(Error::Failed { code: Code::OutOfRange | Code::ResourceExhausted, .. })
                if request.limit > 1 =>
            {
                request.limit = (request.limit / 16).max(1);
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        for pair in &page.kvs {
            let size = Size {
                keys: 1,
                bytes: (pair.key.len() + pair.value.len()) as u64,
                ..Size::default()
            };
            sums.add(grouping.group(&pair.key).unwrap_or_default(), &size);
        }
        if request.revision == 0 {
            sums.revision = page.header.unwrap_or_default().revision;
        }
        let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(()) };
        let fitting = (PAGE_BYTES_TARGET * page.kvs.len() / page.encoded_len()) as i64;
        request.limit = fitting.clamp(1, (request.limit * 2).min(PAGE_KEYS_MAX));
        (request.key, request.revision) = ([&last.key[..], &[0]].concat().into(), sums.revision);
        request.serializable = true;
    }
}

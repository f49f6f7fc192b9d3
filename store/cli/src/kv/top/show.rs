//! Prints a sample: as rates in tables, or as counts in one line of JSON.

use std::io::{self, IsTerminal as _, Write as _};

use kijabi_common::clock;
use kijabi_common::size::size;
use kijabi_common::table::columns;
use kijabi_proto::usage::{ClientTraffic, Counts};
use serde_json::{Value, json};

use super::Sample;
use crate::kv::flags::{Format, Top};
use crate::kv::print::{self, cell};

const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[2J";

pub(super) fn sample(format: Format, flags: &Top, mut sample: Sample) -> io::Result<()> {
    sample.groups.truncate(flags.groups.limit());
    sample.clients.iter_mut().for_each(|it| it.truncate(flags.groups.limit()));
    if format == Format::Json {
        return print::line(object(&sample));
    }
    if flags.count != 1 && io::stdout().is_terminal() {
        io::stdout().write_all(CLEAR_SCREEN)?;
    }
    print::lines(text(&sample).iter().map(String::as_bytes))
}

fn object(sample: &Sample) -> Value {
    let numbers = |it: Option<Counts>| {
        let Counts { calls, writes, refusals, received_bytes, sent_bytes, watches } =
            it.unwrap_or_default();
        if sample.clients.is_none() {
            return json!({"writes": writes, "received_bytes": received_bytes});
        }
        json!({
            "calls": calls, "writes": writes, "refusals": refusals, "received_bytes": received_bytes,
            "sent_bytes": sent_bytes, "watches": watches,
        })
    };
    let client = |it: &ClientTraffic| {
        let mut object = print::with_prefix(numbers(it.counts), &it.last_group);
        (object["address"], object["user"]) =
            (it.address.clone().into(), cell(it.user.as_bytes()).into());
        object
    };
    json!({
        "time": kijabi_archive::time(clock::wall_ms()),
        "seconds": sample.seconds,
        "source": if sample.clients.is_some() { "counters" } else { "watch" },
        "notes": sample.notes,
        "clients": sample.clients.as_ref().map(|all| all.iter().map(client).collect::<Value>()),
        "prefixes": sample.groups.iter().map(|it| print::with_prefix(numbers(it.counts), &it.group)).collect::<Value>(),
        "total": numbers(Some(sample.total)),
    })
}

fn text(sample: &Sample) -> Vec<String> {
    let shown: &[usize] = if sample.clients.is_some() { &[0, 1, 2, 3, 4, 5] } else { &[1, 3] };
    let rate = |count: u64| match count as f64 / sample.seconds {
        rate if count == 0 || rate >= 10.0 => format!("{rate:.0}"),
        rate => format!("{rate:.1}"),
    };
    let bytes = |count: u64| size((count as f64 / sample.seconds) as u64);
    let pick = |all: [String; 6], names: Vec<String>| {
        shown.iter().map(|at| all[*at].clone()).chain(names).collect()
    };
    let row = |it: Option<Counts>, names: Vec<String>| -> Vec<String> {
        let it = it.unwrap_or_default();
        let (received, sent) = (bytes(it.received_bytes), bytes(it.sent_bytes));
        pick(
            [
                rate(it.calls),
                rate(it.writes),
                rate(it.refusals),
                received,
                sent,
                it.watches.to_string(),
            ],
            names,
        )
    };
    let heads = |names: &[&str]| {
        let all =
            ["CALLS/S", "WRITES/S", "REFUSALS/S", "IN/S", "OUT/S", "WATCHES"].map(str::to_owned);
        vec![pick(all, names.iter().map(|it| (*it).to_owned()).collect())]
    };
    let mut lines: Vec<String> = sample.notes.iter().map(|it| cell(it.as_bytes())).collect();
    if let Some(clients) = &sample.clients {
        let mut table = heads(&["CLIENT", "USER", "LAST PREFIX"]);
        for ClientTraffic { address, user, counts, last_group } in clients {
            let names = [address.as_bytes(), user.as_bytes(), last_group];
            table.push(row(
                *counts,
                names.map(|it| if it.is_empty() { "-".into() } else { cell(it) }).into(),
            ));
        }
        lines.extend(columns(&table, 2, 0..shown.len()).into_iter().chain([String::new()]));
    }
    let mut table = heads(&["PREFIX"]);
    table.extend(sample.groups.iter().map(|it| row(it.counts, vec![cell(&it.group)])));
    table.push(row(Some(sample.total), vec!["(total)".to_owned()]));
    lines.into_iter().chain(columns(&table, 2, 0..shown.len())).chain([String::new()]).collect()
}

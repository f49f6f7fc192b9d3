//! What nftables holds, read through netlink: `nft` would load every element of every set for it.

use std::os::fd::OwnedFd;

use kijabi_common::ip::Family;
use kijabi_common::tasks;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};

use crate::netlink::{
    self, ANY_FAMILY, FAMILY_BYTES, INET, IPV4, IPV6, attribute, attributes, dump, number, text,
    text_attribute,
};
use crate::nft::{Syntax as _, TableId};

const SUBSYSTEM: u16 = 10 << 8;
const GET_TABLE: u16 = SUBSYSTEM | 1;
const GET_CHAIN: u16 = SUBSYSTEM | 4;
const GET_RULE: u16 = SUBSYSTEM | 7;
const GET_GENERATION: u16 = SUBSYSTEM | 16;

// Attributes, from linux/netfilter/nf_tables.h.
const TABLE: u16 = 1;
const TABLE_HANDLE: u16 = 4;
const CHAIN_NAME: u16 = 3;
const CHAIN_HOOK: u16 = 4;
const CHAIN_POLICY: u16 = 5;
const CHAIN_TYPE: u16 = 7;
const RULE_CHAIN: u16 = 2;
const RULE_HANDLE: u16 = 3;
const RULE_EXPRESSIONS: u16 = 4;
const DROP: u64 = 0;

/// How the names of all agents' tables begin.
const OWN_TABLES: &str = "kijabi-";

/// A number that changes with each transaction.
pub(crate) fn generation(socket: &OwnedFd) -> Option<u64> {
    let request = netlink::message(GET_GENERATION, netlink::REQUEST, ANY_FAMILY, &[]);
    send(socket, &request, SendFlags::empty()).ok()?;
    let mut answer = [0; 256];
    let (length, _) = recv(socket, &mut answer[..], RecvFlags::DONTWAIT).ok()?;
    let (_, body) = netlink::messages(answer.get(..length)?).next()?;
    number(body.get(FAMILY_BYTES..)?, 1)
}

/// A table that the agent has written, to notice when somebody removes, empties or replaces it.
#[derive(Clone, Debug)]
pub(crate) struct TableStamp {
    family: u8,
    table: String,
    /// A chain whose rules never change.
    chain: &'static str,
    /// The table's handle, and the number of rules in that chain.
    stamp: Option<(u64, usize)>,
}

impl TableStamp {
    /// Records a table that was just created.
    pub(crate) async fn note(id: &TableId, chain: &'static str) -> Self {
        let (family, table) = (netlink::family(id.family), id.name.clone());
        let written = Self { family, table, chain, stamp: None };
        Self { stamp: written.current().await.ok().flatten(), ..written }
    }

    /// Whether the table has to be written again.
    pub(crate) async fn is_lost(&self) -> bool {
        self.current().await.is_ok_and(|now| now.is_none() || now != self.stamp)
    }

    async fn current(&self) -> Result<Option<(u64, usize)>, Errno> {
        let Self { family, table, chain, .. } = self.clone();
        let read = move || {
            let (socket, mut handle, mut rules) = (netlink::netfilter()?, None, 0);
            dump(&socket, (GET_TABLE, family), &[], |it| {
                if text(it, TABLE) == table {
                    handle = Some(number(it, TABLE_HANDLE).unwrap_or_default());
                }
            })?;
            let filter = [text_attribute(TABLE, &table), text_attribute(RULE_CHAIN, chain)];
            dump(&socket, (GET_RULE, family), &filter.concat(), |_| rules += 1)?;
            Ok(handle.filter(|_| rules > 0).map(|handle| (handle, rules)))
        };
        tasks::blocking(read).await.unwrap_or(Err(Errno::CANCELED))
    }
}

/// Where a filter chain sees packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hook {
    Input,
    Forward,
}

/// Another program's table.
#[derive(Debug)]
pub(crate) struct Table {
    /// `ip`, `ip6` or `inet`.
    pub(crate) family: &'static str,
    pub(crate) name: String,
    handle: u64,
    /// Its filter chains at the input and forward hooks.
    pub(crate) chains: Vec<Chain>,
    /// The rules of all its chains, in their order.
    pub(crate) rules: Vec<Rule>,
}

#[derive(Debug)]
pub(crate) struct Chain {
    pub(crate) name: String,
    pub(crate) hook: Hook,
    /// Whether its policy is to drop.
    pub(crate) drops: bool,
}

#[derive(Debug)]
pub(crate) struct Rule {
    pub(crate) chain: String,
    pub(crate) handle: u64,
    /// Whether it drops or rejects every packet.
    pub(crate) refuses_all: bool,
    attributes: Vec<u8>,
}

impl Table {
    /// Whether it sees the packets of this family.
    pub(crate) fn sees(&self, family: Family) -> bool {
        self.family != family.other().ip()
    }

    /// Differs after each change of the table's rules or policies.
    pub(crate) fn fingerprint(&self) -> Vec<u64> {
        let policies = self.chains.iter().map(|it| u64::from(it.drops));
        policies.chain([self.handle]).chain(self.rules.iter().map(|it| it.handle)).collect()
    }
}

impl Rule {
    /// Whether the text occurs in the rule. `nft` and `iptables` keep comments in different places.
    pub(crate) fn mentions(&self, text: &str) -> bool {
        !text.is_empty() && self.attributes.windows(text.len()).any(|it| it == text.as_bytes())
    }
}

/// The tables of other programs. Blocks.
pub(crate) fn foreign_tables() -> Result<Vec<Table>, Errno> {
    let (socket, mut found) = (netlink::netfilter()?, Vec::new());
    for (family, name) in [(IPV4, "ip"), (INET, "inet"), (IPV6, "ip6")] {
        let mut tables = Vec::new();
        dump(&socket, (GET_TABLE, family), &[], |it| {
            tables.push(Table {
                family: name,
                name: text(it, TABLE).to_owned(),
                handle: number(it, TABLE_HANDLE).unwrap_or_default(),
                chains: Vec::new(),
                rules: Vec::new(),
            });
        })?;
        tables.retain(|it| !it.name.starts_with(OWN_TABLES));
        if tables.is_empty() {
            continue;
        }
        dump(&socket, (GET_CHAIN, family), &[], |it| {
            if let Some(table) = tables.iter_mut().find(|table| table.name == text(it, TABLE)) {
                table.chains.extend(chain(it));
            }
        })?;
        for table in &mut tables {
            let filter = text_attribute(TABLE, &table.name);
            dump(&socket, (GET_RULE, family), &filter, |it| table.rules.push(rule(it)))?;
        }
        found.append(&mut tables);
    }
    Ok(found)
}

fn chain(bytes: &[u8]) -> Option<Chain> {
    let hook = match (text(bytes, CHAIN_TYPE), number(attribute(bytes, CHAIN_HOOK)?, 1)?) {
        ("filter", 1) => Hook::Input,
        ("filter", 2) => Hook::Forward,
        _ => return None,
    };
    let drops = number(bytes, CHAIN_POLICY) == Some(DROP);
    Some(Chain { name: text(bytes, CHAIN_NAME).to_owned(), hook, drops })
}

fn rule(bytes: &[u8]) -> Rule {
    let expressions = attributes(attribute(bytes, RULE_EXPRESSIONS).unwrap_or_default());
    let mut expressions = expressions.map(|(_, it, _)| (text(it, 1), attribute(it, 2)));
    let verdict = |data: Option<&[u8]>| number(attribute(attribute(data?, 2)?, 2)?, 1);
    let refuses_all = match expressions.find(|(name, _)| !matches!(*name, "counter" | "log")) {
        Some(("reject", _)) => true,
        Some(("immediate", data)) => verdict(data) == Some(DROP),
        _ => false,
    };
    Rule {
        chain: text(bytes, RULE_CHAIN).to_owned(),
        handle: number(bytes, RULE_HANDLE).unwrap_or_default(),
        refuses_all,
        attributes: bytes.to_vec(),
    }
}

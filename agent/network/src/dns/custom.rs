//! Reads hosts and stub domains from `coredns-custom`, the ConfigMap by which k3s users extend
//! CoreDNS.

use std::collections::BTreeMap;
use std::net::IpAddr;

use hickory_proto::rr::Name;

use super::forwarders::{Forwarders, server};
use super::message::parse_name;

/// Plugins that change no answer.
const NEUTRAL: [&str; 5] = ["cache", "errors", "loadbalance", "loop", "reload"];
/// How many ignored lines are reported.
const IGNORED_MAX: usize = 5;
/// Zones of one server block, and servers of one `forward`.
const WORDS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Custom {
    pub(super) hosts: BTreeMap<Name, Vec<IpAddr>>,
    pub(super) forwarders: Forwarders,
    /// The first lines that have no effect, each with its key.
    pub(super) ignored: Vec<String>,
}

impl Custom {
    /// Keys `*.server` have server blocks, and `*.override` plugins of the root zone. `own` is the address
    /// of the cluster DNS.
    pub(super) fn parse(data: &BTreeMap<String, String>, own: IpAddr) -> Self {
        let mut custom = Self::default();
        for (key, text) in data {
            match key.rsplit_once('.') {
                Some((_, "server")) => custom.read(key, text, 0, own),
                Some((_, "override")) => custom.read(key, text, 1, own),
                _ => custom.ignore(key, "the key ends in neither .server nor .override"),
            }
        }
        custom
    }

    /// `depth` counts the open blocks: a server's, and in it a plugin's.
    fn read(&mut self, key: &str, text: &str, mut depth: usize, own: IpAddr) {
        let (mut zones, mut plugin) = (vec![Name::root()], "");
        let lines = text.trim_start_matches('\u{feff}').split(['\r', '\n']);
        let lines = lines.map(|line| line.split('#').next().unwrap_or_default());
        for line in lines.flat_map(|line| line.split_inclusive(['{', '}'])) {
            let words: Vec<_> = line.trim_end_matches(['{', '}']).split_whitespace().collect();
            let understood = match (depth, &words[..]) {
                (_, []) => Some(()),
                (0, names) => {
                    zones = names.iter().take(WORDS_MAX).filter_map(|it| zone(it)).collect();
                    (zones.len() == names.len()).then_some(())
                }
                (1, [name, arguments @ ..]) => {
                    plugin = *name;
                    match (plugin, arguments) {
                        ("hosts", _) => line.ends_with('{').then_some(()),
                        ("forward", [from, to @ ..]) => self.forward(&zones, from, to, own),
                        _ => NEUTRAL.contains(&plugin).then_some(()),
                    }
                }
                (_, ["fallthrough" | "reload" | "ttl" | "no_reverse", ..]) if plugin == "hosts" => {
                    Some(())
                }
                (_, [address, names @ ..]) if plugin == "hosts" => {
                    self.add_hosts(&zones, address, names)
                }
                // Other plugins are reported by their first line.
                _ => (plugin != "forward").then_some(()),
            };
            if understood.is_none() {
                self.ignore(key, &words.join(" "));
            }
            depth = (depth + usize::from(line.ends_with('{')))
                .saturating_sub(usize::from(line.ends_with('}')));
        }
    }

    fn add_hosts(&mut self, zones: &[Name], address: &str, names: &[&str]) -> Option<()> {
        let (address, mut outcome) = (address.parse().ok()?, Some(()));
        for name in names {
            match parse_name(name).filter(|name| zones.iter().any(|zone| zone.zone_of(name))) {
                Some(name) => self.hosts.entry(name).or_default().push(address),
                None => outcome = None,
            }
        }
        outcome
    }

    fn forward(&mut self, zones: &[Name], from: &str, to: &[&str], own: IpAddr) -> Option<()> {
        if to == ["/etc/resolv.conf"] {
            return Some(());
        }
        let servers = to.iter().map(|it| server(it.trim_start_matches("dns://"), own));
        let servers =
            servers.collect::<Option<Vec<_>>>().filter(|it| (1..WORDS_MAX).contains(&it.len()))?;
        let from = parse_name(from)?;
        for zone in zones.iter().filter(|zone| zone.zone_of(&from) || from.zone_of(zone)) {
            let narrower = if zone.zone_of(&from) { &from } else { zone };
            self.forwarders.0.insert(narrower.clone(), servers.clone());
        }
        Some(())
    }

    fn ignore(&mut self, key: &str, line: &str) {
        if self.ignored.len() < IGNORED_MAX {
            self.ignored.push(format!("{key:.60}: {line:.80}"));
        }
    }
}

/// The zone of a server block, if it is served at the usual port.
fn zone(word: &str) -> Option<Name> {
    let name = word.trim_end_matches(',').trim_start_matches("dns://").trim_end_matches(":53");
    if name.contains([':', '/']) { None } else { parse_name(name) }
}

//! Computes the rules that a chain of the host's firewall needs for pods, and their position.

use std::fmt::Write as _;

use kijabi_common::ip::{IpNet, OfFamily as _};
use sha2::{Digest as _, Sha256};

use crate::Names;
use crate::nft::Syntax as _;
use crate::ruleset::{Chain, Hook, Table};

/// A rule's match, as `iptables` and as `nft` write it.
type Match = (String, String);

/// What is accepted in one chain.
#[derive(Debug)]
pub(super) struct Wanted {
    matches: Vec<Match>,
    /// How the comments of this agent's rules begin.
    prefix: String,
    /// The comment of the current ones.
    comment: String,
}

/// A rule that a chain has.
#[derive(Clone, Copy, Debug)]
struct Seen {
    is_own: bool,
    is_current: bool,
    /// From here on the chain only refuses.
    is_end: bool,
}

impl Wanted {
    /// Without a range of pods, nothing is wanted.
    pub(super) fn new(names: &Names, pods: &[IpNet], port: u16, hook: Hook) -> Self {
        let from = |device: String| (format!("-i {device}"), format!("iifname \"{device}\""));
        let ends = |pods: &IpNet| {
            let ip = pods.family().ip();
            [("-s", "saddr"), ("-d", "daddr")]
                .map(|(flag, end)| (format!("{flag} {pods}"), format!("{ip} {end} {pods}")))
        };
        // A Service's endpoints need not be pods.
        let translated = ("-m conntrack --ctstate DNAT".to_owned(), "ct status dnat".to_owned());
        let matches = match hook {
            _ if pods.is_empty() => Vec::new(),
            Hook::Input => vec![
                from(names.bridge()),
                from(names.tunnel()),
                (format!("-p udp --dport {port}"), format!("udp dport {port}")),
            ],
            Hook::Forward => pods.iter().flat_map(ends).chain([translated]).collect(),
        };
        let prefix = format!("{}-", names.nft_table());
        let digest = base16ct::lower::encode_string(&Sha256::digest(format!("{matches:?}")));
        Self { comment: format!("{prefix}{}", &digest[..4]), prefix, matches }
    }

    /// `None` if the chain is as it should be. Else the matches to add, after removing the own rules,
    /// and the index of the rule before which they belong.
    fn change(&self, drops: bool, rules: &[Seen]) -> Option<(&[Match], Option<usize>)> {
        let end = rules.iter().position(|it| it.is_end && !it.is_own);
        let matches = if drops || end.is_some() { &self.matches[..] } else { &[] };
        let in_force =
            rules[..end.unwrap_or(rules.len())].iter().filter(|it| it.is_current).count();
        let own = rules.iter().filter(|it| it.is_own).count();
        (in_force != matches.len() || own != in_force).then_some((matches, end))
    }

    /// The lines for `iptables-restore` that repair a chain. `listing` is from `iptables -S`.
    pub(super) fn for_iptables(&self, chain: &str, listing: &str) -> String {
        let (policy, start) = (format!("-P {chain} DROP"), format!("-A {chain} "));
        let rules: Vec<&str> = listing.lines().filter_map(|it| it.strip_prefix(&start)).collect();
        let see = |rule: &&str| Seen {
            is_own: rule.contains(&self.prefix),
            is_current: rule.contains(&self.comment),
            is_end: is_end_in_iptables(rule),
        };
        let seen: Vec<Seen> = rules.iter().map(see).collect();
        let mut text = String::new();
        let Some((matches, end)) = self.change(listing.lines().any(|it| it == policy), &seen)
        else {
            return text;
        };
        for rule in rules.iter().filter(|it| it.contains(&self.prefix)) {
            let _ = writeln!(text, "-D {chain} {rule}");
        }
        let before = seen[..end.unwrap_or(seen.len())].iter().filter(|it| !it.is_own).count();
        for (number, (what, _)) in (before + 1..).zip(matches) {
            let comment = &self.comment;
            let _ = writeln!(
                text,
                "-I {chain} {number} {what} -m comment --comment {comment} -j ACCEPT"
            );
        }
        text
    }

    /// The commands for `nft` that repair a chain.
    pub(super) fn for_nft(&self, table: &Table, chain: &Chain) -> String {
        let rules: Vec<_> = table.rules.iter().filter(|it| it.chain == chain.name).collect();
        // firewalld rejects in the chains of its zones.
        let has_zones = table.name == super::FIREWALLD && chain.name.starts_with("filter_");
        let seen = rules.iter().map(|rule| Seen {
            is_own: rule.mentions(&self.prefix),
            is_current: rule.mentions(&self.comment),
            is_end: rule.refuses_all || has_zones,
        });
        let mut text = String::new();
        let Some((matches, end)) = self.change(chain.drops, &seen.collect::<Vec<_>>()) else {
            return text;
        };
        let place = format!("{} {} {}", table.family, table.name, chain.name);
        for rule in rules.iter().filter(|it| it.mentions(&self.prefix)) {
            let _ = writeln!(text, "delete rule {place} handle {}", rule.handle);
        }
        let add = end.map_or_else(
            || format!("add rule {place}"),
            |end| format!("insert rule {place} position {}", rules[end].handle),
        );
        for (_, what) in matches {
            let _ = writeln!(text, "{add} {what} accept comment \"{}\"", self.comment);
        }
        text
    }
}

/// Whether a rule refuses every packet, or leads to where ufw logs and rejects what is left.
fn is_end_in_iptables(rule: &str) -> bool {
    let mut rule = rule;
    if let Some(comment) = rule.strip_prefix("-m comment --comment ") {
        let end = match comment.strip_prefix('"') {
            Some(quoted) => quoted.split_once("\" "),
            None => comment.split_once(' '),
        };
        rule = end.map_or(rule, |(_, rest)| rest);
    }
    let target = rule.strip_prefix("-j ").and_then(|it| it.split(' ').next()).unwrap_or_default();
    let of_ufw = target.strip_prefix("ufw-").or_else(|| target.strip_prefix("ufw6-"));
    matches!(target, "DROP" | "REJECT")
        || of_ufw.is_some_and(|it| it.starts_with("after-logging-") || it.starts_with("reject-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(pods: &str) -> Wanted {
        let names = Names { id: "0123abcd".to_owned(), dir: "/".into() };
        Wanted::new(&names, pods.parse().ok().as_slice(), 4789, Hook::Forward)
    }

    /// Where the first rule is inserted, if any.
    fn position(policy: &str, rules: &[&str]) -> Option<String> {
        let rules =
            rules.iter().map(|it| format!("\n-A FORWARD {it}")).collect::<Vec<_>>().concat();
        let text =
            wanted("172.16.0.0/16").for_iptables("FORWARD", &format!("-P FORWARD {policy}{rules}"));
        text.split(' ').nth(2).map(str::to_owned)
    }

    #[test]
    fn pods_are_accepted_after_the_administrators_rules_and_before_the_default() {
        let deny = "-d 198.51.100.1/32 -j DROP";
        let ufw =
            ["-j ufw-before-forward", "-j ufw-after-logging-forward", "-j ufw-reject-forward"];
        for (policy, rules, expected) in [
            ("ACCEPT", &[deny][..], None),
            ("DROP", &[], Some("1")),
            ("DROP", &["-j DOCKER-USER", deny], Some("3")),
            ("DROP", &ufw, Some("2")),
            ("ACCEPT", &[deny, "-j REJECT --reject-with icmp-host-prohibited"], Some("2")),
            ("ACCEPT", &["-m comment --comment \"the rest\" -j DROP"], Some("1")),
        ] {
            assert_eq!(position(policy, rules).as_deref(), expected, "{policy} {rules:?}");
        }
    }

    #[test]
    fn own_rules_are_kept_replaced_or_removed() {
        let added = wanted("172.16.0.0/16").for_iptables("FORWARD", "-P FORWARD DROP");
        let listed =
            added.lines().map(|it| format!("\n-A FORWARD {}", &it["-I FORWARD 1 ".len()..]));
        let listing = format!("-P FORWARD DROP{}", listed.collect::<Vec<_>>().concat());
        let changes = |pods| {
            let text = wanted(pods).for_iptables("FORWARD", &listing);
            ["-D ", "-I "].map(|verb| text.lines().filter(|it| it.starts_with(verb)).count())
        };
        assert_eq!(["172.16.0.0/16", "10.42.0.0/16", ""].map(changes), [[0, 0], [3, 3], [3, 0]]);
    }
}

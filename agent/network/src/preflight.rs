//! What a machine's network must offer before it joins a cluster. These checks block and change nothing.

use std::io::Write as _;
use std::process::Stdio;

use kijabi_common::ip::{self, Family, IpNet, OfFamily as _};

use crate::command::command;
use crate::links::Links;
use crate::ruleset::{self, Hook};
use crate::{Names, proxy};

/// A network of the machine that has addresses in common with a range of the cluster.
#[derive(Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The network.
    pub network: IpNet,
    /// The device that leads to it; none for a route such as a blackhole.
    pub device: Option<String>,
    /// Whether it is only a route to something larger, such as a VPN's, or another Kijabi agent's.
    pub is_minor: bool,
}

/// The machine's networks that overlap `range`, but for those of the agent `own`.
pub fn conflicts(range: IpNet, own: &Names) -> Vec<Conflict> {
    conflicts_in(&Links::read_blocking(Some(range.family())), range, own)
}

fn conflicts_in(links: &Links, range: IpNet, own: &Names) -> Vec<Conflict> {
    let devices = links.devices.iter();
    let addresses =
        devices.flat_map(|it| it.addresses().map(move |own| (own.trunc(), Some(&it.name), false)));
    let routes = links.routes.iter().filter(|it| !it.is_own).filter_map(|it| {
        // VPNs write a default route as two halves of all addresses, or as 2000::/3.
        let network =
            Some(it.destination).filter(|it| it.prefix_len() > range.family().pick(1, 3))?;
        Some((network, it.dev.as_ref(), !range.contains(&network)))
    });
    let mut found: Vec<Conflict> = Vec::new();
    for (network, device, is_larger) in addresses.chain(routes) {
        let is_own = device.is_some_and(|it| it.ends_with(&own.id));
        let is_told =
            found.iter().any(|it| it.device.as_ref() == device && (!it.is_minor || is_larger));
        if ip::overlap(network, range) && !is_own && !is_told {
            let is_minor = is_larger || device.is_some_and(|it| Names::is_agent_device(it));
            found.push(Conflict { network, device: device.cloned(), is_minor });
        }
    }
    found
}

/// Why `nft` or the kernel refuse the table of Services, if they do. Needs root.
pub fn nft_problem(family: Family) -> Option<String> {
    let error = run("nft", &["--check", "-f", "-"], &proxy::sample_table(family))?.err()?;
    let line = error.lines().next().unwrap_or_default();
    Some(line.split_once("Error: ").map_or(line, |(_, cause)| cause).to_owned())
}

/// The name of an nftables table that refuses incoming connections by default, if there is one.
pub fn input_filter(family: Family) -> Option<String> {
    let tables = ruleset::foreign_tables().ok()?;
    let filter = tables.iter().filter(|it| it.sees(family)).find(|table| {
        let refuses =
            |chain: &str| table.rules.iter().any(|it| it.chain == chain && it.refuses_all);
        table.chains.iter().any(|it| it.hook == Hook::Input && (it.drops || refuses(&it.name)))
    })?;
    Some(format!("{} {}", filter.family, filter.name))
}

/// The setting that keeps new devices, such as a pod's, from having IPv6 addresses.
pub fn ipv6_switch() -> Option<&'static str> {
    match std::fs::read_to_string("/proc/sys/net/ipv6/conf/default/disable_ipv6") {
        Err(_) => Some("the kernel lacks it, or was started with ipv6.disable=1"),
        Ok(value) => (value.trim() != "0").then_some("set net.ipv6.conf.all.disable_ipv6 to 0"),
    }
}

/// The program's output or its errors; `None` if it cannot be started.
fn run(program: &str, arguments: &[&str], input: &str) -> Option<Result<String, String>> {
    let mut command = command(program).into_std();
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().ok()?;
    // If the program stops reading, its exit status explains why.
    let _ = child.stdin.take()?.write_all(input.as_bytes());
    let output = child.wait_with_output().ok()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Some(if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::links::tests::{device, links};

    #[test]
    fn each_device_in_the_pod_range_is_named_once() {
        let devices = [
            device("eth0", 1_500, "172.16.0.10/24"),
            device("docker0", 1_500, "172.17.0.1/16"),
            device("kj0123abcd", 1_500, "172.16.1.1/24"),
        ];
        let routes = json!([
            {"dst": "default", "gateway": "172.16.0.1", "dev": "eth0"},
            {"dst": "128.0.0.0/1", "dev": "tun0"},
            {"dst": "172.16.0.0/24", "dev": "eth0"},
            {"dst": "172.16.0.0/12", "gateway": "10.8.0.1", "dev": "tun0"},
            {"dst": "172.16.2.0/24", "gateway": "172.16.0.11", "dev": "eth1", "protocol": "75"},
            {"dst": "172.16.9.0/26", "type": "blackhole"},
        ]);
        let own = Names { id: "0123abcd".to_owned(), dir: "/".into() };
        let found = conflicts_in(&links(&devices, routes), "172.16.0.0/16".parse().unwrap(), &own);
        let found =
            found.iter().map(|it| format!("{} {:?} {}", it.network, it.device, it.is_minor));
        assert_eq!(
            found.collect::<Vec<_>>(),
            [
                r#"172.16.0.0/24 Some("eth0") false"#,
                r#"172.16.0.0/12 Some("tun0") true"#,
                "172.16.9.0/26 None false",
            ]
        );
    }
}

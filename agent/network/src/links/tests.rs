//! Devices and routes in the form of `ip -json`, and a comparison with `ip` on a real kernel.

use std::process::Command;

use serde_json::{Value, json};

use super::*;

impl PartialEq<&str> for Change {
    fn eq(&self, text: &&str) -> bool {
        self.to_string().as_str() == *text
    }
}

pub(crate) fn parse(devices: &[Value], family: Family, routes: &Value) -> Links {
    let ip = |it: &Value| it.as_str()?.parse::<IpAddr>().ok();
    let address = |it: &Value| Address {
        net: IpNet::new(ip(&it["local"]).unwrap(), it["prefixlen"].as_u64().unwrap() as u8)
            .unwrap(),
        is_global: it["scope"] == "global",
        flags: if it["deprecated"] == true {
            AddressHeaderFlags::Deprecated
        } else {
            AddressHeaderFlags::empty()
        },
    };
    let device = |it: &Value| Device {
        name: it["ifname"].as_str().unwrap().to_owned(),
        mtu: it["mtu"].as_u64().unwrap() as u32,
        hardware_address: it["address"].as_str().and_then(Mac::parse),
        has_master: it["master"].is_string(),
        is_up: it["flags"].as_array().unwrap().contains(&json!("UP")),
        assigned: it["addr_info"].as_array().unwrap().iter().map(address).collect(),
    };
    let route = |it: &Value| Route {
        destination: match it["dst"].as_str().unwrap() {
            "default" => IpNet::new(family.unspecified(), 0).unwrap(),
            text => text.parse().unwrap_or_else(|_| ip(&it["dst"]).unwrap().into()),
        },
        gateway: ip(&it["gateway"]),
        dev: it["dev"].as_str().map(str::to_owned),
        is_own: it["protocol"] == "75",
        kind: it["type"].as_str().map_or(RouteType::Unicast, |_| RouteType::Unreachable),
        has_via: !it["via"].is_null(),
    };
    let routes = routes.as_array().unwrap().iter().map(route).collect();
    Links { devices: devices.iter().map(device).collect(), routes }
}

/// A device that is up.
pub(crate) fn device(name: &str, mtu: u32, address: &str) -> Value {
    let address: IpNet = address.parse().unwrap();
    json!({"ifname": name, "mtu": mtu, "flags": ["UP"], "addr_info": [
            {"local": address.addr(), "prefixlen": address.prefix_len()},
            {"local": "fe80::1", "prefixlen": 64}]})
}

pub(crate) fn links(devices: &[Value], routes: Value) -> Links {
    parse(devices, Family::V4, &routes)
}

#[test]
fn pods_get_the_mtu_of_the_nodes_interface_less_the_tunnels_headers() {
    let devices = [
        device("lo", 65_536, "127.0.0.1/8"),
        device("eth0", 1_450, "192.0.2.1/24"),
        device("eth1", 9_001, "10.0.0.1/24"),
        device("eth2", 1_500, "fd00::1/64"),
    ];
    let links = links(&devices, json!([{"dst": "default", "dev": "eth0"}]));
    let of = |address: &str| links.pod_mtu(address.parse().unwrap());
    assert_eq!(["192.0.2.1", "10.0.0.1", "127.0.0.1"].map(of), [1_400, 8_951, 1_450]);
    assert_eq!(of("fd00::1"), 1_430);
    assert_eq!(Links::default().pod_mtu(Family::V4.localhost()), 1_500);
}

fn sh(script: &str) -> String {
    let done = crate::command::command("sh").into_std().args(["-ec", script]).output().unwrap();
    assert!(done.status.success(), "{script}: {done:?}");
    String::from_utf8(done.stdout).unwrap()
}

/// Each kind of change, but for WireGuard, which not every kernel has.
fn changes(family: Family) -> Vec<Change> {
    let net = |n: u8| {
        family.pick(format!("10.0.{n}.0/24"), format!("fd00:{n}::/64")).parse::<IpNet>().unwrap()
    };
    let (host, mac) = (|n, at| ip::nth(net(n), at).unwrap(), |n| Mac([2, 0, 0, 0, 0, n]));
    let set = |name: &str, setting| Change::Set(name.into(), setting);
    let vxlan = |id: u8| Vxlan {
        address: mac(id),
        mtu: 1_400,
        id: id.into(),
        local: host(1, 1),
        port: 4_789,
    };
    vec![
        Change::AddBridge("kjb".into(), Some(mac(1))),
        Change::AddBridge("kjx".into(), None),
        Change::Delete("kjx".into()),
        Change::AddVxlan("kjt".into(), vxlan(2)),
        Change::AddVxlan("kjp".into(), vxlan(3)),
        set("kjp", Setting::Master("kjb".into())),
        set("kjp", Setting::Hairpin),
        set("kjb", Setting::Address(mac(4))),
        set("kjb", Setting::Filtered),
        set("kjt", Setting::Mtu(1_300)),
        set("kjt", Setting::Up),
        Change::Address("kjt".into(), IpNet::new(host(1, 1), net(1).prefix_len()).unwrap()),
        Change::Address("kjt".into(), host(2, 1).into()),
        Change::DeleteAddress("kjt".into(), host(2, 1).into()),
        Change::ExpiringAddress("kjt".into(), host(2, 2), 150),
        Change::Forward("kjt".into(), host(1, 2), mac(5)),
        Change::Neighbour("kjt".into(), host(3, 0), mac(5)),
        Change::Route(net(3), Hop::OnLink("kjt".into(), host(3, 0))),
        Change::Route(net(4), Hop::Gateway(host(1, 2))),
        Change::Route(net(5), Hop::Device("kjt".into())),
        Change::Route(net(5), Hop::Unreachable),
        Change::DeleteUnreachable(net(5)),
        Change::Route(net(6), Hop::Device("kjt".into())),
        Change::Route(net(6), Hop::Unreachable),
        Change::DeleteRoute(net(6)),
    ]
}

#[tokio::test]
#[ignore = "needs nft"]
async fn the_kernel_ends_up_as_with_iproute2() {
    const INSIDE: &str = "KIJABI_TEST_IN_NAMESPACE";
    const SHOW: &str = r"{ ip -d address; ip -4 route; ip -6 route; ip neigh show nud permanent;
        bridge fdb show dev kjt; } | sed -E 's/^[0-9]+: //; s/[0-9]+sec//g; s/timer +[0-9.]+//g'";
    if std::env::var_os(INSIDE).is_none() {
        let mut again = Command::new("unshare");
        again.args(["--net", "--map-root-user"]).arg(std::env::current_exe().unwrap());
        again.args(["--ignored", "the_kernel_ends_up_as_with_iproute2"]);
        let done = again.env(INSIDE, "1").output().unwrap();
        return assert!(String::from_utf8_lossy(&done.stdout).contains(" 1 passed"), "{done:?}");
    }
    sh("ip link set lo up; echo 1 > /proc/sys/net/ipv6/conf/default/addr_gen_mode");
    for family in Family::ALL {
        let flag = family.pick("-4", "-6");
        let clear = format!(
            "for it in kjp kjt kjb; do ip link del $it; done; ip {flag} route flush proto 75"
        );
        for change in changes(family) {
            let program = if matches!(change, Change::Forward(..)) { "bridge" } else { "ip" };
            sh(&format!("{program} {change}"));
        }
        let expected = sh(SHOW);
        sh(&clear);
        let mut all = changes(family);
        all.insert(0, Change::AddBridge("lo".into(), None));
        let error = apply(all).await.unwrap_err().to_string();
        assert!(error.contains("link add lo type bridge: File exists"), "{error}");
        assert_eq!(sh(SHOW), expected);

        let json =
            |what: &str| serde_json::from_str::<Value>(&sh(&format!("ip -json {what}"))).unwrap();
        let listed =
            parse(json("address").as_array().unwrap(), family, &json(&format!("{flag} route")));
        let mut read = Links::read_blocking(Some(family));
        for address in read.devices.iter_mut().flat_map(|it| &mut it.assigned) {
            address.flags &= AddressHeaderFlags::Deprecated;
        }
        assert_eq!((read.devices, read.routes), (listed.devices, listed.routes));
        sh(&clear);
    }
}

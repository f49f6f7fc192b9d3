//! The tunnel as a WireGuard device: the kernel's, or that of wireguard-go, which outlives the agent.
//!
//! `wg` makes the keys and sets the peers. A node tells its public key by an annotation, and may
//! change no other Node.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use kijabi_common::ip::{IpNet, OfFamily as _};

use crate::command::{command, feed, output, require};
use crate::links::{Links, address_commands, batch};
use crate::{Error, Names};

/// The UDP port.
pub const PORT: u16 = 51_820;
/// How much longer its headers are than VXLAN's.
const MORE_BYTES: u16 = 10;
/// A peer with this begins a handshake at once, so nobody waits for a lost session to time out.
const KEEPALIVE_SECONDS: &str = "25";
const KEY_CHARACTERS: usize = 44;

/// A public key, in base64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublicKey([u8; KEY_CHARACTERS]);

/// Another node: its key, its end of the tunnel, and one of its pod ranges.
pub(crate) type Peer = (PublicKey, IpAddr, IpNet);

impl PublicKey {
    /// `wg` refuses a whole command for one key that is not 32 bytes in their only spelling.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let bytes: [u8; KEY_CHARACTERS] = text.as_bytes().try_into().ok()?;
        let [most @ .., last, b'='] = bytes else { return None };
        let is_base64 = most.iter().all(|it| it.is_ascii_alphanumeric() || b"+/".contains(it));
        (is_base64 && b"AEIMQUYcgkosw048".contains(&last)).then_some(Self(bytes))
    }

    pub(crate) fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("it is base64")
    }
}

/// Checks that `wg` is installed.
pub fn require_tools() -> Result<(), Error> {
    require("wg", "apt-get install wireguard-tools")
}

/// The MTU for the pods of the node at `address`.
pub async fn pod_mtu(address: IpAddr) -> Result<u16, Error> {
    Ok(Links::read([address.family()]).await?.pod_mtu(address).saturating_sub(MORE_BYTES))
}

fn key_file(names: &Names) -> PathBuf {
    names.dir.join("wireguard.key")
}

/// The node's public key. Its private key is made first, if it is missing or was cut short.
pub async fn own_key(names: &Names) -> Result<PublicKey, Error> {
    require_tools()?;
    let path = key_file(names);
    let mut private = std::fs::read_to_string(&path).unwrap_or_default();
    if private.trim().len() != KEY_CHARACTERS {
        private = output("wg", &["genkey"]).await?;
        let mut options = std::fs::OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let file = std::fs::create_dir_all(&names.dir).and_then(|()| options.open(&path));
        file.and_then(|mut it| it.write_all(private.as_bytes())).map_err(Error::file(&path))?;
    }
    let mut wg = command("wg");
    wg.arg("pubkey");
    let public = feed(wg, &format!("wg pubkey < {}", path.display()), &private).await?;
    PublicKey::parse(&public).ok_or_else(|| Error::Config(format!("{public:?} is no key")))
}

/// Creates or repairs the device, with these addresses and exactly these peers.
pub(crate) async fn set(
    names: &Names,
    addresses: &[IpNet],
    mtu: u16,
    peers: &[Peer],
) -> Result<(), Error> {
    let (links, name) = (Links::read_devices().await?, names.tunnel());
    let mut device = links.device(&name);
    // Only the VXLAN device of an earlier setting has a hardware address.
    if device.take_if(|it| !it.hardware_address.is_empty()).is_some() {
        batch("ip", &[format!("link del {name}")]).await?;
    }
    if device.is_none() {
        create(&name).await?;
    }
    let mut commands = address_commands(&name, device, addresses);
    if device.is_none_or(|it| it.mtu != u32::from(mtu)) {
        commands.insert(0, format!("link set {name} mtu {mtu}"));
    }
    batch("ip", &commands).await?;
    let path = key_file(names);
    let private = std::fs::read_to_string(&path).map_err(Error::file(&path))?;
    let dump = output("wg", &["show", &name, "dump"]).await?;
    let mut changes = peer_changes(&dump, peers);
    let own: Vec<&str> = dump.lines().next().unwrap_or_default().split('\t').collect();
    if !matches!(own[..], [key, _, port, ..] if key == private.trim() && port.parse() == Ok(PORT)) {
        let (path, port) = (path.display().to_string(), PORT.to_string());
        changes.splice(..0, ["private-key".to_owned(), path, "listen-port".to_owned(), port]);
    }
    if !changes.is_empty() {
        let mut wg = command("wg");
        wg.args(["set", &name]).args(changes);
        feed(wg, "wg set", "").await?;
    }
    Ok(())
}

async fn create(name: &str) -> Result<(), Error> {
    if batch("ip", &[format!("link add {name} type wireguard")]).await.is_ok() {
        return Ok(());
    }
    require("wireguard-go", "this kernel has no WireGuard; apt-get install wireguard-go")?;
    // It goes into the background, and ends when its device is deleted.
    let mut program = command("wireguard-go");
    program.arg(name).process_group(0).env_remove("LOG_LEVEL").env_remove("WG_PROCESS_FOREGROUND");
    feed(program, "wireguard-go", "").await.map(drop)
}

/// The arguments of `wg set` that lead from the output of `wg show dump` to these peers. Pure.
///
/// A node may show another's public key, but cannot use it. Such a key gets no endpoint, so that
/// its true owner stays reachable where its handshakes come from.
fn peer_changes(dump: &str, peers: &[Peer]) -> Vec<String> {
    let mut wanted = BTreeMap::<&str, (BTreeSet<String>, BTreeSet<String>)>::new();
    for (key, address, pods) in peers {
        let (endpoints, ranges) = wanted.entry(key.as_str()).or_default();
        endpoints.insert(SocketAddr::new(*address, PORT).to_string());
        ranges.insert(pods.to_string());
    }
    let mut present = BTreeMap::new();
    for line in dump.lines().skip(1) {
        if let [key, _, endpoint, ranges, ..] = line.split('\t').collect::<Vec<_>>()[..] {
            present.insert(key, (endpoint, ranges.split(',').map(str::to_owned).collect()));
        }
    }
    let gone = present.keys().filter(|key| !wanted.contains_key(*key));
    let mut words: Vec<String> =
        gone.flat_map(|key| ["peer", key, "remove"]).map(str::to_owned).collect();
    for (key, (endpoints, ranges)) in wanted {
        let endpoint = endpoints.first().filter(|_| endpoints.len() == 1);
        let is_set = |(at, routed): &(&str, BTreeSet<String>)| {
            *routed == ranges && endpoint.is_none_or(|it| it == at)
        };
        if !present.get(key).is_some_and(is_set) {
            let ranges = Vec::from_iter(ranges).join(",");
            let always = ["peer", key, "allowed-ips", &ranges, "persistent-keepalive"];
            let endpoint = endpoint.into_iter().flat_map(|it| ["endpoint", it]);
            let all = always.into_iter().chain([KEEPALIVE_SECONDS]).chain(endpoint);
            words.extend(all.map(str::to_owned));
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(letter: &str) -> String {
        format!("{}A=", letter.repeat(42))
    }

    #[test]
    fn only_a_whole_key_in_its_one_spelling_counts() {
        assert!(PublicKey::parse(&key("b")).is_some());
        for text in [key(" "), key("b").replace("A=", "B="), key("bb"), String::new()] {
            assert_eq!(PublicKey::parse(&text), None, "{text}");
        }
    }

    #[test]
    fn only_what_differs_is_set_and_a_copied_key_takes_no_endpoint() {
        let peer = |letter, last| {
            let pods = format!("172.16.{last}.0/24").parse().unwrap();
            (PublicKey::parse(&key(letter)).unwrap(), IpAddr::from([192, 0, 2, last]), pods)
        };
        let dump =
            format!("own\n{}\t(none)\t192.0.2.1:51820\t172.16.1.0/24\t0\t0\t0\t25", key("b"));
        let changes = |peers: &[Peer]| peer_changes(&dump, peers).join(" ").replace(&key("b"), "B");
        assert_eq!(changes(&[peer("b", 1)]), "");
        assert_eq!(changes(&[]), "peer B remove");
        assert_eq!(
            changes(&[peer("b", 2)]),
            "peer B allowed-ips 172.16.2.0/24 persistent-keepalive 25 endpoint 192.0.2.2:51820"
        );
        assert_eq!(
            changes(&[peer("b", 2), peer("b", 1)]),
            "peer B allowed-ips 172.16.1.0/24,172.16.2.0/24 persistent-keepalive 25"
        );
    }
}

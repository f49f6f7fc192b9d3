//! The tunnel as a WireGuard device: the kernel's, or that of wireguard-go, which outlives the agent.
//!
//! `wg` makes the keys and sets the peers. A node tells its public key by an annotation, and may
//! change no other Node.

mod peers;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use kijabi_common::clock;
use kijabi_common::ip::{IpNet, OfFamily as _};

pub(crate) use self::peers::{Peer, Peers};
use crate::command::{command, feed, output, require};
use crate::links::{self, Change, Links, Setting, address_changes};
use crate::{Error, Names};

/// The UDP port.
pub const PORT: u16 = 51_820;
/// How much longer its headers are than VXLAN's.
const EXTRA_OVERHEAD: u16 = 10;
/// The time between two calls of [`probe_peers`].
pub(crate) const PROBE_PERIOD: Duration = Duration::from_secs(6);
const DISCARD_PORT: u16 = 9;
const KEY_CHARACTERS: usize = 44;

/// A public key, in base64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublicKey([u8; KEY_CHARACTERS]);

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
    Ok(Links::read([address.family()]).await?.pod_mtu(address).saturating_sub(EXTRA_OVERHEAD))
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
        std::fs::create_dir_all(&names.dir)
            .and_then(|()| kijabi_files::replace(&path, private.as_bytes(), 0o600))
            .map_err(Error::file(&path))?;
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
    known: &mut Peers,
) -> Result<(), Error> {
    let (links, name) = (Links::read_devices().await?, names.tunnel());
    let mut device = links.device(&name);
    // Only the VXLAN device of an earlier setting has a hardware address.
    if device.take_if(|it| it.hardware_address.is_some()).is_some() {
        links::apply([Change::Delete(name.clone())]).await?;
    }
    if device.is_none() {
        create(&name).await?;
    }
    let mut commands = address_changes(&name, device, addresses);
    if device.is_none_or(|it| it.mtu != u32::from(mtu)) {
        commands.insert(0, Change::Set(name.clone(), Setting::Mtu(mtu.into())));
    }
    links::apply(commands).await?;
    let path = key_file(names);
    let private = std::fs::read_to_string(&path).map_err(Error::file(&path))?;
    let dump = output("wg", &["show", &name, "dump"]).await?;
    let own: Vec<&str> = dump.lines().next().unwrap_or_default().split('\t').collect();
    if !matches!(own[..], [key, _, port, ..] if key == private.trim() && port.parse() == Ok(PORT)) {
        // Ubuntu's AppArmor profile lets `wg` open no file outside /etc/wireguard.
        let mut wg = command("wg");
        wg.args(["set", &name, "private-key", "/dev/stdin", "listen-port", &PORT.to_string()]);
        feed(wg, "wg set", &private).await?;
    }
    apply(&name, known.changes(&dump, peers, clock::now())).await
}

async fn apply(name: &str, changes: Vec<String>) -> Result<(), Error> {
    if !changes.is_empty() {
        let mut wg = command("wg");
        wg.args(["set", name]).args(changes);
        feed(wg, "wg set", "").await?;
    }
    Ok(())
}

async fn create(name: &str) -> Result<(), Error> {
    if links::apply([Change::AddWireguard(name.into())]).await.is_ok() {
        return Ok(());
    }
    require("wireguard-go", "this kernel has no WireGuard; apt-get install wireguard-go")?;
    // It goes into the background, and ends when its device is deleted.
    let mut program = command("wireguard-go");
    program.arg(name).process_group(0).env_remove("LOG_LEVEL").env_remove("WG_PROCESS_FOREGROUND");
    feed(program, "wireguard-go", "").await.map(drop)
}

/// Looks for silent peers, and sends each a datagram through the tunnel. Unanswered data begins a new
/// handshake, and a keepalive does not: a peer that has rebooted cannot call a node behind NAT.
pub(crate) async fn probe_peers(
    names: &Names,
    peers: &[Peer],
    known: &mut Peers,
) -> Result<(), Error> {
    let dump = output("wg", &["show", &names.tunnel(), "dump"]).await?;
    apply(&names.tunnel(), known.changes(&dump, peers, clock::now())).await?;
    let ends: BTreeMap<_, _> =
        peers.iter().rev().map(|(key, _, pods)| (key, pods.network())).collect();
    for end in ends.into_values() {
        let socket = std::net::UdpSocket::bind((end.family().unspecified(), 0));
        // One that is lost is followed by the next.
        let _ = socket.and_then(|it| it.send_to(&[0], (end, DISCARD_PORT)));
    }
    Ok(())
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
}

//! The packages that a node needs, by the names that its distribution has for them.

use crate::command::find;

/// Something that a node needs of its distribution.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Package {
    /// containerd, its shim and `ctr`.
    Containerd,
    /// runc.
    Runc,
    /// The reference CNI plug-ins.
    Cni,
    /// `nft`.
    Nftables,
    /// `iptables`, which the CNI plug-in for host ports runs.
    Iptables,
    /// `ip`.
    Iproute,
    /// `setsid`.
    UtilLinux,
    /// `mkfs.ext4`.
    E2fsprogs,
    /// busybox, for the demo image.
    Busybox,
    /// The time zone database.
    TimeZones,
    /// The public CAs.
    Certificates,
}

/// The package managers, in the order of the commands in [`Package::hint`].
const MANAGERS: [&str; 5] = ["apt-get", "dnf", "zypper", "pacman", "apk"];

macro_rules! commands {
    ($all:literal) => {
        commands!($all, $all, $all, $all, $all)
    };
    ($apt:literal, $dnf:literal, $zypper:literal, $pacman:literal, $apk:literal) => {
        [
            concat!("apt-get install ", $apt),
            concat!("dnf install ", $dnf),
            concat!("zypper install ", $zypper),
            concat!("pacman -S ", $pacman),
            concat!("apk add ", $apk),
        ]
    };
}

/// Whether the agent would find this program.
pub fn is_installed(program: &str) -> bool {
    find(program).is_some()
}

impl Package {
    /// The command that installs it on this machine.
    pub fn hint(self) -> &'static str {
        let commands = match self {
            Self::Containerd => commands!(
                "containerd",
                "containerd",
                "containerd containerd-ctr",
                "containerd",
                "containerd containerd-ctr"
            ),
            Self::Runc => commands!("runc"),
            Self::Cni => commands!(
                "containernetworking-plugins",
                "containernetworking-plugins",
                "cni-plugins",
                "cni-plugins",
                "cni-plugins"
            ),
            Self::Nftables => commands!("nftables"),
            Self::Iptables => commands!("iptables"),
            Self::Iproute => commands!("iproute2", "iproute", "iproute2", "iproute2", "iproute2"),
            Self::UtilLinux => commands!("util-linux"),
            Self::E2fsprogs => commands!("e2fsprogs"),
            Self::Busybox => commands!("busybox"),
            Self::TimeZones => commands!("tzdata", "tzdata", "timezone", "tzdata", "tzdata"),
            Self::Certificates => commands!("ca-certificates"),
        };
        commands[MANAGERS.iter().position(|manager| is_installed(manager)).unwrap_or(0)]
    }
}

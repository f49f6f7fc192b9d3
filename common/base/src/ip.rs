//! IP families, and single-stack or dual-stack settings.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

pub use ipnet::IpNet;

/// IPv4 or IPv6.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// IPv4.
    #[default]
    V4,
    /// IPv6.
    V6,
}

/// A value that belongs to one IP family.
pub trait OfFamily: Copy {
    /// That family.
    fn family(self) -> Family;
}

/// One value, or one per family with the primary first. Written `A` or `A,B`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Dual<T> {
    first: T,
    second: Option<T>,
}

impl Family {
    /// Both.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// Its name in Kubernetes' objects.
    pub fn name(self) -> &'static str {
        self.pick("IPv4", "IPv6")
    }

    /// The family of that name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.name() == name)
    }

    /// The family of a valid address or range.
    pub fn of_text(text: &str) -> Self {
        if text.contains(':') { Self::V6 } else { Self::V4 }
    }

    /// The other family.
    #[must_use]
    pub fn other(self) -> Self {
        self.pick(Self::V6, Self::V4)
    }

    /// The value for this family.
    pub fn pick<T>(self, ipv4: T, ipv6: T) -> T {
        match self {
            Self::V4 => ipv4,
            Self::V6 => ipv6,
        }
    }

    /// The length of an address in bits.
    pub fn bits(self) -> u8 {
        self.pick(32, 128)
    }

    /// The wildcard address.
    pub fn unspecified(self) -> IpAddr {
        self.address(0)
    }

    /// The usual loopback address.
    pub fn localhost(self) -> IpAddr {
        self.pick(Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into())
    }

    /// The address with this [`number`].
    pub fn address(self, number: u128) -> IpAddr {
        self.pick(Ipv4Addr::from_bits(number as u32).into(), Ipv6Addr::from_bits(number).into())
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl OfFamily for Family {
    fn family(self) -> Family {
        self
    }
}

impl OfFamily for IpAddr {
    fn family(self) -> Family {
        if self.is_ipv4() { Family::V4 } else { Family::V6 }
    }
}

impl OfFamily for IpNet {
    fn family(self) -> Family {
        self.addr().family()
    }
}

impl<T: OfFamily> Dual<T> {
    /// Ignores `second` unless it is of the other family.
    pub fn new(first: T, second: Option<T>) -> Self {
        Self { first, second: second.filter(|it| it.family() != first.family()) }
    }

    /// The first value of each family.
    pub fn among(all: impl IntoIterator<Item = T>) -> Option<Self> {
        let mut all = all.into_iter();
        let first = all.next()?;
        Some(Self { first, second: all.find(|it| it.family() != first.family()) })
    }

    /// The primary value.
    pub fn first(self) -> T {
        self.first
    }

    /// The secondary value.
    pub fn second(self) -> Option<T> {
        self.second
    }

    /// The value of this family.
    pub fn of(self, family: Family) -> Option<T> {
        self.iter().find(|it| it.family() == family)
    }

    /// Whether there is a value of this family.
    pub fn has(self, family: Family) -> bool {
        self.of(family).is_some()
    }

    /// The values, primary first.
    pub fn iter(self) -> impl Iterator<Item = T> + Clone {
        std::iter::once(self.first).chain(self.second)
    }

    /// Their families, in the same order.
    pub fn families(self) -> Dual<Family> {
        Dual { first: self.first.family(), second: self.second.map(T::family) }
    }

    /// Makes the value of this family the primary, if there is one.
    #[must_use]
    pub fn led_by(self, family: Family) -> Self {
        match self.second {
            Some(first) if first.family() == family => Self { first, second: Some(self.first) },
            _ => self,
        }
    }

    fn read(text: &str, one: impl Fn(&str) -> Result<T, String>) -> Result<Self, String> {
        let all =
            text.split(',').take(3).map(|it| one(it.trim())).collect::<Result<Vec<_>, _>>()?;
        match all[..] {
            [first] => Ok(first.into()),
            [first, second] if first.family() != second.family() => {
                Ok(Self { first, second: Some(second) })
            }
            [first, _] => Err(format!(
                "both values of {text:?} are {}: give one, or one of each family",
                first.family()
            )),
            _ => Err(format!("{text:?} has more than two values: give one, or one of each family")),
        }
    }
}

impl<T> From<T> for Dual<T> {
    fn from(first: T) -> Self {
        Self { first, second: None }
    }
}

impl<T: fmt::Display> fmt::Display for Dual<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.first)?;
        self.second.iter().try_for_each(|second| write!(f, ",{second}"))
    }
}

impl FromStr for Dual<IpAddr> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let address = |text: &str| text.parse().ok().as_ref().map(IpAddr::to_canonical);
        Self::read(text, |it| address(it).ok_or_else(|| format!("{it:?} is not an IP address")))
    }
}

impl FromStr for Dual<IpNet> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad = |it: &str| format!("{it:?} is not a range such as 172.16.0.0/16 or fd00:16::/56");
        Self::read(text, |it| range(it).ok_or_else(|| bad(it)))
    }
}

/// A range in CIDR notation. As in Kubernetes, bits beyond the prefix are ignored.
pub fn range(text: &str) -> Option<IpNet> {
    let range: IpNet = text.parse().ok()?;
    (range.addr().to_canonical() == range.addr()).then(|| range.trunc())
}

/// Whether two ranges have an address in common.
pub fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other) || other.contains(&one)
}

/// An address as a number.
pub fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// An address in network byte order.
pub fn octets(address: IpAddr) -> Vec<u8> {
    number(address).to_be_bytes()[address.family().pick(12, 0)..].to_vec()
}

/// The address of 4 or 16 bytes.
pub fn from_octets(bytes: &[u8]) -> Option<IpAddr> {
    let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    ipv4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// The address at `offset` from the start of a range, if that is in it.
pub fn nth(range: IpNet, offset: u128) -> Option<IpAddr> {
    let is_inside = offset <= number(range.hostmask());
    is_inside.then(|| range.family().address(number(range.network()) + offset))
}

/// Whether an address is link-local.
pub fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

/// `HOST:PORT`, with an IPv6 address in brackets.
pub fn host_port(host: &str, port: impl fmt::Display) -> String {
    if host.parse::<Ipv6Addr>().is_ok() {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_range_or_one_of_each_family_is_read() {
        for (text, expected) in [
            ("172.16.3.7/16", Ok("172.16.0.0/16")),
            ("FD00:0::1/56, 10.0.0.0/8", Ok("fd00::/56,10.0.0.0/8")),
            ("10.0.0.0/8,11.0.0.0/8", Err("are IPv4")),
            ("fd00::/56,fd01::/56", Err("are IPv6")),
            ("10.0.0.0/8,fd00::/56,11.0.0.0/8", Err("more than two")),
            ("10.0.0.0/8,", Err("\"\" is not a range")),
            ("::ffff:10.0.0.0/104", Err("is not a range")),
            ("fd00::/129", Err("is not a range")),
        ] {
            match (text.parse::<Dual<IpNet>>(), expected) {
                (Ok(read), Ok(expected)) => assert_eq!(read.to_string(), expected),
                (Err(error), Err(part)) => assert!(error.contains(part), "{error}"),
                (read, _) => panic!("{text}: {read:?}"),
            }
        }
    }

    #[test]
    fn an_offset_stays_in_its_range() {
        let at = |text, offset| nth(range(text).unwrap(), offset).map(|it| it.to_string());
        assert_eq!(at("10.96.0.0/28", 15).as_deref(), Some("10.96.0.15"));
        assert_eq!(at("10.96.0.0/28", 16), None);
        assert_eq!(at("fd00:96::/64", 10).as_deref(), Some("fd00:96::a"));
        assert_eq!(at("fd00:96::/64", 1 << 64), None);
    }
}

//! The IP address and CIDR libraries.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::cost::Cost::{ContainsCidr, ContainsIp, One, Scan, ScanTwice};
use crate::functions::{Context, Definition};
use crate::meter::Fault;
use crate::value::{Outcome, Value};

pub(super) const TABLE: &[Definition] = &[
    ("ip", ip, &[("(string) ip", Scan), ("cidr.() ip", One)]),
    ("isIP", is_ip, &[("(string) bool", Scan)]),
    ("ip.isCanonical", is_canonical, &[("(string) bool", ScanTwice)]),
    ("family", family, &[("ip.() int", One)]),
    ("isUnspecified", classify, &[("ip.() bool", One)]),
    ("isLoopback", classify, &[("ip.() bool", One)]),
    ("isLinkLocalMulticast", classify, &[("ip.() bool", One)]),
    ("isLinkLocalUnicast", classify, &[("ip.() bool", One)]),
    ("isGlobalUnicast", classify, &[("ip.() bool", One)]),
    ("cidr", cidr, &[("(string) cidr", Scan)]),
    ("isCIDR", is_cidr, &[("(string) bool", Scan)]),
    (
        "containsIP",
        contains_ip,
        &[("cidr.(string) bool", ContainsIp(true)), ("cidr.(ip) bool", ContainsIp(false))],
    ),
    (
        "containsCIDR",
        contains_cidr,
        &[("cidr.(string) bool", ContainsCidr(true)), ("cidr.(cidr) bool", ContainsCidr(false))],
    ),
    ("prefixLength", prefix_length, &[("cidr.() int", One)]),
    ("masked", masked, &[("cidr.() cidr", One)]),
];

fn parse_ip(text: &str) -> Result<IpAddr, Fault> {
    if text.contains('%') && text.parse::<std::net::SocketAddrV6>().is_err() {
        return Err(Fault::new(format!("IP address {text:?} with zone value is not allowed")));
    }
    match text.parse() {
        Ok(IpAddr::V6(address)) if address.to_ipv4_mapped().is_some() => {
            Err(Fault::new(format!("IPv4-mapped IPv6 address {text:?} is not allowed")))
        }
        Ok(address) => Ok(address),
        Err(_) => Err(Fault::new(format!(
            "IP Address {text:?} parse error during conversion from string: ParseAddr({text:?}): \
             unable to parse IP"
        ))),
    }
}

fn parse_cidr(text: &str) -> Result<(IpAddr, u8), Fault> {
    let failed = |why: &str| {
        let what = "network address parse error during conversion from string";
        Fault::new(format!("{what}: {what}: netip.ParsePrefix({text:?}): {why}"))
    };
    let (address, bits) = text.rsplit_once('/').ok_or_else(|| failed("no '/'"))?;
    let address: IpAddr = address.parse().map_err(|_| failed("unable to parse IP"))?;
    let is_number = bits.bytes().all(|byte| byte.is_ascii_digit());
    let is_plain = is_number && (bits == "0" || !bits.starts_with('0'));
    let bits = bits.parse::<u8>().ok().filter(|_| is_plain);
    let bits = bits.ok_or_else(|| failed("bad bits after slash"))?;
    if bits > if address.is_ipv4() { 32 } else { 128 } {
        return Err(failed("prefix length out of range"));
    }
    if matches!(address, IpAddr::V6(address) if address.to_ipv4_mapped().is_some()) {
        let what = "network address parse error during conversion from string";
        return Err(Fault::new(format!(
            "{what}: IPv4-mapped IPv6 address {text:?} is not allowed"
        )));
    }
    Ok((address, bits))
}

/// The network of an address.
fn network(address: IpAddr, bits: u8) -> IpAddr {
    match address {
        IpAddr::V4(address) => {
            let mask = u32::MAX.checked_shl(32 - u32::from(bits)).unwrap_or(0);
            Ipv4Addr::from_bits(address.to_bits() & mask).into()
        }
        IpAddr::V6(address) => {
            let mask = u128::MAX.checked_shl(128 - u32::from(bits)).unwrap_or(0);
            Ipv6Addr::from_bits(address.to_bits() & mask).into()
        }
    }
}

fn ip<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [Value::Text(text)] => parse_ip(text).map(Value::Ip),
        [Value::Cidr(address, _)] => Ok(Value::Ip(*address)),
        _ => Err(Fault::no_overload()),
    }
}

fn is_ip<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Text(text)] = args else { return Err(Fault::no_overload()) };
    Ok(Value::Bool(parse_ip(text).is_ok()))
}

fn is_canonical<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Text(text)] = args else { return Err(Fault::no_overload()) };
    Ok(Value::Bool(parse_ip(text)?.to_string() == **text))
}

fn family<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Ip(address)] = args else { return Err(Fault::no_overload()) };
    Ok(Value::Int(if address.is_ipv4() { 4 } else { 6 }))
}

fn classify<'a>(context: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Ip(address)] = args else { return Err(Fault::no_overload()) };
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    Ok(Value::Bool(match context.function {
        "isUnspecified" => address.is_unspecified(),
        "isLoopback" => address.is_loopback(),
        "isLinkLocalUnicast" => is_link_local,
        "isLinkLocalMulticast" => match address {
            IpAddr::V4(address) => address.octets()[..3] == [224, 0, 0],
            IpAddr::V6(address) => address.segments()[0] & 0xff0f == 0xff02,
        },
        _ => {
            !(address.is_unspecified()
                || address.is_loopback()
                || address.is_multicast()
                || is_link_local
                || *address == Ipv4Addr::BROADCAST)
        }
    }))
}

fn cidr<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Text(text)] = args else { return Err(Fault::no_overload()) };
    parse_cidr(text).map(|(address, bits)| Value::Cidr(address, bits))
}

fn is_cidr<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Text(text)] = args else { return Err(Fault::no_overload()) };
    Ok(Value::Bool(parse_cidr(text).is_ok()))
}

fn contains_ip<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let (address, bits, other) = match args {
        [Value::Cidr(address, bits), Value::Text(text)] => (address, *bits, parse_ip(text)?),
        [Value::Cidr(address, bits), Value::Ip(other)] => (address, *bits, *other),
        _ => return Err(Fault::no_overload()),
    };
    let is_in =
        address.is_ipv4() == other.is_ipv4() && network(*address, bits) == network(other, bits);
    Ok(Value::Bool(is_in))
}

fn contains_cidr<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let (address, bits, (other, other_bits)) = match args {
        [Value::Cidr(address, bits), Value::Text(text)] => (address, *bits, parse_cidr(text)?),
        [Value::Cidr(address, bits), Value::Cidr(other, more)] => (address, *bits, (*other, *more)),
        _ => return Err(Fault::no_overload()),
    };
    let is_in = address.is_ipv4() == other.is_ipv4()
        && bits <= other_bits
        && network(*address, bits) == network(other, bits);
    Ok(Value::Bool(is_in))
}

fn prefix_length<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Cidr(_, bits)] = args else { return Err(Fault::no_overload()) };
    Ok(Value::Int((*bits).into()))
}

fn masked<'a>(_: &mut Context<'_>, args: &[Value<'a>]) -> Outcome<'a> {
    let [Value::Cidr(address, bits)] = args else { return Err(Fault::no_overload()) };
    Ok(Value::Cidr(network(*address, *bits), *bits))
}

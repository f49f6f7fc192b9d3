//! IPv4 ranges as Kubernetes reads them: bits beyond the prefix are ignored.

use ipnet::Ipv4Net;

use crate::Error;

/// Reads a range in CIDR notation.
pub fn parse(text: &str) -> Result<Ipv4Net, Error> {
    let bad = |_| Error::Config(format!("{text:?} is not an IPv4 range such as 172.16.0.0/24"));
    text.parse::<Ipv4Net>().map(|range| range.trunc()).map_err(bad)
}

/// Whether two ranges have an address in common.
pub fn overlap(one: Ipv4Net, other: Ipv4Net) -> bool {
    one.contains(&other) || other.contains(&one)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_and_cut_to_their_prefix() {
        let cases = [
            ("172.16.3.7/24", Some("172.16.3.0/24")),
            ("10.0.0.0/8", Some("10.0.0.0/8")),
            ("1.2.3.4/0", Some("0.0.0.0/0")),
            ("1.2.3.4/32", Some("1.2.3.4/32")),
            ("1.2.3.4/33", None),
            ("1.2.3.4", None),
            ("fd00::/64", None),
        ];
        for (text, wanted) in cases {
            let read = parse(text).ok().map(|range| range.to_string());
            assert_eq!(read.as_deref(), wanted, "{text}");
        }
    }
}

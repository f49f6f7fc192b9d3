//! Converts quantities (`100m`, `1.5Gi`) to integers, rounding up as Kubernetes does.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kijabi_model::quantity::Quantity as Amount;

/// A quantity in billionths, or `None` if it is invalid. It is capped at the largest 64-bit number
/// of units, so that sums cannot overflow.
pub fn parse_nanos(text: &str) -> Option<i128> {
    let cap = i128::from(i64::MAX) * 1_000_000_000;
    Some(Amount::parse(text).ok()?.nanos().clamp(-cap, cap))
}

/// The value in whole units, such as bytes. Invalid input gives 0, and large values saturate.
pub fn whole(quantity: &Quantity) -> i64 {
    Amount::parse(&quantity.0).map_or(0, Amount::units)
}

/// The value in thousandths, such as millicores.
pub fn millis(quantity: &Quantity) -> i64 {
    Amount::parse(&quantity.0).map_or(0, Amount::milli)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities() {
        let unit = 1_000_000_000;
        let most = i128::from(i64::MAX) * unit;
        for (text, nanos) in [
            ("1", Some(unit)),
            ("100m", Some(unit / 10)),
            ("0.5", Some(unit / 2)),
            (".5", Some(unit / 2)),
            ("2Ki", Some(2048 * unit)),
            ("1.5Gi", Some(3 * (unit << 29))),
            ("1e3", Some(1_000 * unit)),
            ("12E", Some(most)),
            ("5n", Some(5)),
            ("-1", Some(-unit)),
            ("0.0000000001", Some(1)),
            ("", None),
            ("x", None),
            ("1Q", None),
            ("99999999999999999999999999999999999999", Some(most)),
        ] {
            assert_eq!(parse_nanos(text), nanos, "{text}");
        }
    }

    #[test]
    fn amounts_round_up_and_cap() {
        assert_eq!(millis(&Quantity("100u".into())), 1);
        assert_eq!(whole(&Quantity("100m".into())), 1);
        for huge in ["9000E", "1e30", "1.5e2147483647"] {
            assert_eq!(whole(&Quantity(huge.into())), i64::MAX, "{huge}");
        }
    }
}

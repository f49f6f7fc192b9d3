//! Converts quantities such as `100m` or `1.5Gi` to integers. As in Kubernetes, they round up:
//! `0.5` bytes is 1 byte.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kijabi_model::quantity::Quantity as Amount;

/// The value in thousandths, rounded up: CPU.
pub(crate) fn milli(quantity: &Quantity) -> Option<i64> {
    parse(quantity).map(Amount::milli)
}

/// The value in whole units, rounded up: bytes, pods.
pub fn units(quantity: &Quantity) -> Option<i64> {
    parse(quantity).map(Amount::units)
}

/// Bytes in canonical binary notation, such as `2Mi`.
pub(crate) fn binary(mut bytes: i64) -> String {
    let mut step = 0;
    while bytes != 0 && bytes % 1_024 == 0 && step < 4 {
        bytes /= 1_024;
        step += 1;
    }
    format!("{bytes}{}", ["", "Ki", "Mi", "Gi", "Ti"][step])
}

/// Values that overflow saturate.
fn parse(quantity: &Quantity) -> Option<Amount> {
    Amount::parse(&quantity.0).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_read_as_kubernetes_reads_them() {
        let cases = [
            ("100m", Some(100), Some(1)),
            ("1", Some(1_000), Some(1)),
            ("1.5", Some(1_500), Some(2)),
            ("64Mi", Some(67_108_864_000), Some(67_108_864)),
            ("1e3", Some(1_000_000), Some(1_000)),
            ("1e30", Some(i64::MAX), Some(i64::MAX)),
            ("1E", Some(i64::MAX), Some(1_000_000_000_000_000_000)),
            ("100u", Some(1), Some(1)),
            ("-2", Some(-2_000), Some(-2)),
            (".5Gi", Some(536_870_912_000), Some(536_870_912)),
            ("", None, None),
            ("1Zi", None, None),
            ("1.2.3", None, None),
            ("x", None, None),
        ];
        for (text, thousandths, whole) in cases {
            let quantity = Quantity(text.to_owned());
            assert_eq!(milli(&quantity), thousandths, "{text} in thousandths");
            assert_eq!(units(&quantity), whole, "{text} in units");
        }
    }
}

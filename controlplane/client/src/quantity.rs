//! Quantities as Kubernetes writes them (`100m`, `1.5Gi`), as numbers. Pure.
//!
//! Fractions are rounded up, as Kubernetes does it.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

/// A quantity in billionths, or none if it is not one.
pub fn parse_nanos(text: &str) -> Option<i128> {
    let end = text
        .find(|letter: char| !(letter.is_ascii_digit() || matches!(letter, '.' | '+' | '-')))
        .unwrap_or(text.len());
    let (number, suffix) = text.split_at(end);
    let unit: i128 = 1_000_000_000;
    let scale = match suffix {
        "" => unit,
        "n" => 1,
        "u" => 1_000,
        "m" => 1_000_000,
        "k" => unit * 1_000,
        "M" => unit * 1_000_000,
        "G" => unit * 1_000_000_000,
        "T" => unit * 1_000_000_000_000,
        "P" => unit * 1_000_000_000_000_000,
        "E" => unit * 1_000_000_000_000_000_000,
        "Ki" => unit << 10,
        "Mi" => unit << 20,
        "Gi" => unit << 30,
        "Ti" => unit << 40,
        "Pi" => unit << 50,
        "Ei" => unit << 60,
        _ => exponent(suffix)?,
    };
    scaled(number, scale)
}

/// The scale of `e3` or `E-3`.
fn exponent(suffix: &str) -> Option<i128> {
    let power: i32 = suffix.strip_prefix(['e', 'E'])?.parse().ok()?;
    10_i128.checked_pow(u32::try_from(power + 9).ok()?)
}

/// `number`, a decimal fraction, times `scale`, rounded up.
fn scaled(number: &str, scale: i128) -> Option<i128> {
    let (sign, digits) = match number.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, number.strip_prefix('+').unwrap_or(number)),
    };
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    if whole.is_empty() && fraction.is_empty() {
        return None;
    }
    let part = |digits: &str| if digits.is_empty() { Some(0) } else { digits.parse::<i128>().ok() };
    // More than 18 decimals cannot change a rounded-up billionth by more than one.
    let fraction = fraction.get(..fraction.len().min(18))?;
    let tens = 10_i128.checked_pow(fraction.len() as u32)?;
    let rounded_up = (part(fraction)?.checked_mul(scale)? + tens - 1) / tens;
    Some(sign * part(whole)?.checked_mul(scale)?.checked_add(rounded_up)?)
}

/// In whole units, such as bytes.
pub fn whole(quantity: &Quantity) -> i64 {
    rounded(quantity, 1_000_000_000)
}

/// In thousandths: processors.
pub fn millis(quantity: &Quantity) -> i64 {
    rounded(quantity, 1_000_000)
}

/// Rounded up to `unit` billionths; what does not parse counts as nothing, what is too much as all.
fn rounded(quantity: &Quantity, unit: i128) -> i64 {
    let nanos = parse_nanos(&quantity.0).unwrap_or(0);
    let up = nanos.div_euclid(unit) + i128::from(nanos.rem_euclid(unit) != 0);
    i64::try_from(up).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities() {
        let unit = 1_000_000_000;
        for (text, nanos) in [
            ("1", Some(unit)),
            ("100m", Some(unit / 10)),
            ("0.5", Some(unit / 2)),
            (".5", Some(unit / 2)),
            ("2Ki", Some(2048 * unit)),
            ("1.5Gi", Some(3 * (unit << 29))),
            ("1e3", Some(1_000 * unit)),
            ("12E", Some(12 * unit * 1_000_000_000_000_000_000)),
            ("5n", Some(5)),
            ("-1", Some(-unit)),
            ("0.0000000001", Some(1)),
            ("", None),
            ("x", None),
            ("1Q", None),
            ("99999999999999999999999999999999999999", None),
        ] {
            assert_eq!(parse_nanos(text), nanos, "{text}");
        }
    }

    #[test]
    fn amounts_round_up_and_cap() {
        assert_eq!(millis(&Quantity("100u".into())), 1);
        assert_eq!(whole(&Quantity("100m".into())), 1);
        assert_eq!(whole(&Quantity("9000E".into())), i64::MAX);
    }
}

//! The string `format`s of CRD schemas. An unknown format accepts everything, and the CRD's author
//! gets a warning.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use regex::Regex;

use crate::name;

type Check = fn(&str) -> bool;

const FORMATS: &[(&str, Check)] = &[
    ("bsonobjectid", |text| text.len() == 24 && text.bytes().all(|b| b.is_ascii_hexdigit())),
    ("uri", |text| URI.is_match(text)),
    ("email", |text| EMAIL.is_match(text)),
    ("hostname", is_hostname),
    ("ipv4", is_ipv4),
    ("ipv6", |text| text.contains(':') && text.parse::<Ipv6Addr>().is_ok()),
    ("cidr", is_cidr),
    ("mac", |text| MAC.is_match(text)),
    ("uuid", |text| is_uuid(text, None)),
    ("uuid3", |text| is_uuid(text, Some('3'))),
    ("uuid4", |text| is_uuid(text, Some('4'))),
    ("uuid5", |text| is_uuid(text, Some('5'))),
    ("isbn", |text| is_isbn10(text) || is_isbn13(text)),
    ("isbn10", is_isbn10),
    ("isbn13", is_isbn13),
    ("creditcard", is_credit_card),
    ("ssn", |text| SSN.is_match(text)),
    ("hexcolor", |text| HEX_COLOR.is_match(text)),
    ("rgbcolor", |text| RGB_COLOR.is_match(text)),
    ("byte", |text| !text.is_empty() && STANDARD.decode(text).is_ok()),
    ("password", |_| true),
    ("date", is_date),
    ("duration", |text| text == "0" || DURATION.is_match(text)),
    ("datetime", is_date_time),
    ("k8sshortname", |text| name::dns1123_label(text).is_empty()),
    ("k8slongname", |text| name::dns1123_subdomain(text).is_empty()),
];

fn find(format: &str) -> Option<Check> {
    let plain = format.replace('-', "");
    FORMATS.iter().find(|(name, _)| *name == plain).map(|(_, check)| *check)
}

/// Whether a string is valid in the format. An unknown format accepts everything.
pub fn matches(format: &str, text: &str) -> bool {
    format.is_empty() || find(format).is_none_or(|check| check(text))
}

/// Whether the format is recognised for this type.
pub fn is_known(type_name: &str, format: &str) -> bool {
    match type_name {
        "" | "string" => find(format).is_some(),
        "integer" => matches!(format, "int32" | "int64"),
        "number" => matches!(format, "float" | "double"),
        _ => false,
    }
}

macro_rules! regex {
    ($name:ident, $pattern:expr) => {
        static $name: LazyLock<Regex> =
            LazyLock::new(|| Regex::new($pattern).expect("a constant pattern compiles"));
    };
}

// What Go's `ParseRequestURI` accepts: `*`, or an absolute path after an optional scheme and
// authority, or a scheme with anything but a path. Escapes are checked in the path only.
regex!(
    URI,
    r"(?x)^(?: \*
        | (?: (?: [A-Za-z][-+.0-9A-Za-z]*: )? /(?: (?:[^/%?\x00-\x1f\x7f]|%[[:xdigit:]]{2}) (?:[^%?\x00-\x1f\x7f]|%[[:xdigit:]]{2})* )?
            | (?: / | [A-Za-z][-+.0-9A-Za-z]*:// (?: [^/?\x00-\x20\x7f]*@ )?
                    (?: \[[^\]/?\x00-\x20]*\] (?::[0-9]*)?
                        | (?: [^\[/?@\x23\x00-\x20\x7f][^/?@\x23\x00-\x20\x7f]* )? :[0-9]*
                        | [^\[:/?@\x23\x00-\x20\x7f]* ) )
                (?: /(?:[^%?\x00-\x1f\x7f]|%[[:xdigit:]]{2})* )?
            | [A-Za-z][-+.0-9A-Za-z]*: (?: [^/?\x00-\x1f\x7f][^?\x00-\x1f\x7f]* )?
          ) (?: \?[^\x00-\x1f\x7f]* )?
    )$"
);
regex!(EMAIL, r"^(?:[^<>@]*<[^\s<>@]+@[^\s<>@]+>|[^\s<>@]+@[^\s<>@]+)$");
regex!(
    MAC,
    r"^(?i:[0-9a-f]{2}(?:(?::[0-9a-f]{2}){5}|(?::[0-9a-f]{2}){7}|(?::[0-9a-f]{2}){19}|(?:-[0-9a-f]{2}){5}|(?:-[0-9a-f]{2}){7}|(?:-[0-9a-f]{2}){19})|[0-9a-f]{4}(?:(?:\.[0-9a-f]{4}){2}|(?:\.[0-9a-f]{4}){3}|(?:\.[0-9a-f]{4}){9}))$"
);
regex!(SSN, r"^[0-9]{3}[- ]?[0-9]{2}[- ]?[0-9]{4}$");
regex!(HEX_COLOR, r"^#?(?:[0-9a-fA-F]{3}|[0-9a-fA-F]{6})$");
regex!(
    RGB_COLOR,
    r"^rgb\((?:\s*(?:[01]?[0-9]{1,2}|2[0-4][0-9]|25[0-5])\s*,){2}\s*(?:[01]?[0-9]{1,2}|2[0-4][0-9]|25[0-5])\s*\)$"
);
// Go's durations, and anywhere in the text a whole number with a unit in words.
regex!(
    DURATION,
    r"^[-+]?(?:(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:ns|us|µs|μs|ms|s|m|h))+$|[0-9]\s*(?i:ns|nano[a-zµ]*|us|µs|micro[a-zµ]*|ms|milli[a-zµ]*|s|sec[a-zµ]*|m|min[a-zµ]*|h|hr|hour[a-zµ]*|d|day[a-zµ]*|w|wk|week[a-zµ]*)(?:[^A-Za-zµ]|$)"
);
regex!(
    TIME,
    r"^([01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9](?:.[0-9]+)?(?:[zZ]|[-+][0-9]{2}:[0-9]{2})$"
);

fn is_date(text: &str) -> bool {
    text.len() == 10 && text.parse::<jiff::civil::Date>().is_ok()
}

fn is_date_time(text: &str) -> bool {
    text.split_once(['t', 'T']).is_some_and(|(date, time)| is_date(date) && TIME.is_match(time))
}

/// Leading zeros are accepted, as older versions of Go did.
fn is_ipv4(text: &str) -> bool {
    let plain = |part: &str| match part.trim_start_matches('0') {
        "" if !part.is_empty() => "0".to_owned(),
        rest => rest.to_owned(),
    };
    let plain: Vec<String> = text.split('.').map(plain).collect();
    plain.join(".").parse::<Ipv4Addr>().is_ok()
        || (text.contains('.') && text.parse::<Ipv6Addr>().is_ok())
}

fn is_cidr(text: &str) -> bool {
    let Some((address, bits)) = text.split_once('/') else { return false };
    let most = if address.contains(':') { 128 } else { 32 };
    let is_address = address.parse::<Ipv6Addr>().is_ok() || is_ipv4(address);
    let is_count = !bits.is_empty() && bits.bytes().all(|byte| byte.is_ascii_digit());
    is_address && is_count && bits.parse::<u32>().is_ok_and(|bits| bits <= most)
}

fn is_uuid(text: &str, version: Option<char>) -> bool {
    let mut plain = String::with_capacity(32);
    for (at, ch) in text.char_indices() {
        // Dashes are allowed only between the five groups.
        match ch {
            '-' if [8, 12, 16, 20].contains(&plain.len()) && !text[..at].ends_with('-') => {}
            ch if ch.is_ascii_hexdigit() => plain.push(ch.to_ascii_lowercase()),
            _ => return false,
        }
    }
    let at = |index: usize| plain.chars().nth(index);
    let is_variant = at(16).is_some_and(|ch| "89ab".contains(ch));
    plain.len() == 32 && version.is_none_or(|v| at(12) == Some(v) && (v == '3' || is_variant))
}

fn is_hostname(text: &str) -> bool {
    let labels: Vec<&str> = text.split('.').collect();
    let is_label = |label: &&str| {
        let fits = |ch: char| ch.is_alphanumeric() || ch == '-' || !ch.is_ascii();
        !label.is_empty()
            && label.len() <= 63
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.chars().all(fits)
    };
    let is_top =
        |label: &&str| label.chars().count() >= 2 && label.chars().all(char::is_alphabetic);
    text.len() <= 255
        && labels.iter().all(is_label)
        && (labels.len() == 1 || labels.last().is_some_and(is_top))
}

fn digits(text: &str) -> String {
    text.chars().filter(|ch| !matches!(ch, ' ' | '-')).collect()
}

fn is_isbn10(text: &str) -> bool {
    let plain = digits(text);
    if plain.len() != 10 {
        return false;
    }
    let mut sum = 0;
    for (weight, ch) in (1..).zip(plain.chars()) {
        let digit = match ch {
            'X' if weight == 10 => Some(10),
            ch => ch.to_digit(10),
        };
        let Some(digit) = digit else { return false };
        sum += weight * digit;
    }
    sum % 11 == 0
}

fn is_isbn13(text: &str) -> bool {
    let plain = digits(text);
    let weights = [1, 3].into_iter().cycle();
    let sum = plain
        .chars()
        .zip(weights)
        .try_fold(0, |sum, (ch, weight)| ch.to_digit(10).map(|digit| sum + digit * weight));
    plain.len() == 13 && sum.is_some_and(|sum| sum % 10 == 0)
}

/// Checks the length and the Luhn checksum.
fn is_credit_card(text: &str) -> bool {
    let digits: Vec<u32> = text.chars().filter_map(|ch| ch.to_digit(10)).collect();
    // Every second digit from the end counts twice, as the sum of its own digits.
    let twice = |digit: u32| if digit > 4 { digit * 2 - 9 } else { digit * 2 };
    let counted = digits.iter().rev().enumerate();
    let sum: u32 = counted.map(|(at, one)| if at % 2 == 1 { twice(*one) } else { *one }).sum();
    (13..=16).contains(&digits.len()) && sum.is_multiple_of(10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_take_what_kubernetes_takes() {
        for (format, text, wanted) in [
            ("ipv4", "10.0.0.1", true),
            ("ipv4", "10.0.0.256", false),
            ("ipv6", "fe80::1", true),
            ("cidr", "10.0.0.0/8", true),
            ("cidr", "10.0.0.0/33", false),
            ("date-time", "2026-12-17T19:30:20.000Z", true),
            ("date-time", "2026-13-17T19:30:20Z", false),
            ("date", "2026-02-30", false),
            ("duration", "1h30m", true),
            ("duration", "22 ns", true),
            ("duration", "soon", false),
            ("uuid", "123e4567-e89b-12d3-a456-426614174000", true),
            ("uuid4", "123e4567-e89b-12d3-a456-426614174000", false),
            ("isbn10", "0321751043", true),
            ("isbn13", "978-0321751041", true),
            ("mac", "01:23:45:67:89:ab", true),
            ("hostname", "a-b.example.com", true),
            ("hostname", "-a.example.com", false),
            ("uri", "https://example.com/x", true),
            ("uri", "example", false),
            ("uri", "http://a/b c?%", true),
            ("uri", "mailto:a@b", true),
            ("uri", "https://u@[::1]:80", true),
            ("uri", "//a", true),
            ("uri", "http://a b", false),
            ("uri", "http://a/%zz", false),
            ("uri", "http://a:x", false),
            ("email", "a@example.com", true),
            ("byte", "aGk=", true),
            ("byte", "a", false),
            ("hexcolor", "#FFF", true),
            ("rgbcolor", "rgb(255,255,255)", true),
            ("unheard-of", "anything", true),
        ] {
            assert_eq!(matches(format, text), wanted, "{format} {text}");
        }
        assert!(is_known("string", "date-time") && !is_known("string", "unheard-of"));
        assert!(is_known("integer", "int64") && !is_known("integer", "date"));
    }
}

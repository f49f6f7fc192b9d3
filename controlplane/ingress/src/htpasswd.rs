//! Password hashes in the formats of `htpasswd` and nginx.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use sha_crypt::{PasswordVerifier, ShaCrypt};
use sha1::Sha1;
use subtle::ConstantTimeEq as _;

use crate::limits::{BCRYPT_COST_MAX, SHA_CRYPT_ROUNDS_MAX};

#[derive(Clone, Debug)]
pub(crate) enum Hash {
    Bcrypt(String),
    ShaCrypt(String),
    Md5Crypt { magic: &'static str, salt: String, sum: String },
    Sha1 { sum: Vec<u8>, salt: Vec<u8> },
    Plain(String),
}

impl Hash {
    /// The error does not quote the hash: it goes into an event.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let fields: Vec<&str> = text.splitn(4, '$').collect();
        let is_at_most = |number: &str, max| number.parse::<u32>().is_ok_and(|it| it <= max);
        match fields.as_slice() {
            ["", "2a" | "2b" | "2x" | "2y", cost, _] if is_at_most(cost, BCRYPT_COST_MAX) => {
                Ok(Self::Bcrypt(text.to_owned()))
            }
            ["", "2a" | "2b" | "2x" | "2y", ..] => {
                Err(format!("a bcrypt cost above {BCRYPT_COST_MAX}"))
            }
            ["", "5" | "6", first, _] => match first.strip_prefix("rounds=") {
                Some(rounds) if !is_at_most(rounds, SHA_CRYPT_ROUNDS_MAX) => {
                    Err(format!("more than {SHA_CRYPT_ROUNDS_MAX} rounds"))
                }
                _ => Ok(Self::ShaCrypt(text.to_owned())),
            },
            ["", kind @ ("apr1" | "1"), salt, sum] if salt.len() <= 8 => Ok(Self::Md5Crypt {
                magic: if *kind == "1" { "$1$" } else { "$apr1$" },
                salt: (*salt).to_owned(),
                sum: (*sum).to_owned(),
            }),
            _ => Self::parse_braced(text).ok_or_else(|| "an unsupported hash format".to_owned()),
        }
    }

    fn parse_braced(text: &str) -> Option<Self> {
        if let Some(password) = text.strip_prefix("{PLAIN}") {
            return Some(Self::Plain(password.to_owned()));
        }
        let encoded = text.strip_prefix("{SHA}").or(text.strip_prefix("{SSHA}"))?;
        let bytes = STANDARD.decode(encoded).ok()?;
        let (sum, salt) = bytes.split_at_checked(20)?;
        Some(Self::Sha1 { sum: sum.to_vec(), salt: salt.to_vec() })
    }

    /// May take a second.
    pub(crate) fn matches(&self, password: &[u8]) -> bool {
        match self {
            Self::Bcrypt(hash) => bcrypt::verify(password, hash).unwrap_or(false),
            Self::ShaCrypt(hash) => {
                PasswordVerifier::<str>::verify_password(&ShaCrypt::default(), password, hash)
                    .is_ok()
            }
            Self::Md5Crypt { magic, salt, sum } => {
                md5_crypt(password, magic, salt.as_bytes()).as_slice().ct_eq(sum.as_bytes()).into()
            }
            Self::Sha1 { sum, salt } => {
                let made = Sha1::new().chain_update(password).chain_update(salt).finalize();
                made[..].ct_eq(sum).into()
            }
            Self::Plain(plain) => plain.as_bytes().ct_eq(password).into(),
        }
    }
}

/// The checksum of MD5-crypt, of which Apache's variant differs only in `magic`.
fn md5_crypt(password: &[u8], magic: &str, salt: &[u8]) -> Vec<u8> {
    const ALPHABET: &[u8] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    const GROUPS: [&[usize]; 6] =
        [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];
    let md5 = |parts: &[&[u8]]| Md5::digest(parts.concat()).to_vec();
    let filler: Vec<u8> =
        md5(&[password, salt, password]).into_iter().cycle().take(password.len()).collect();
    let bits = (0..usize::BITS).map(|shift| password.len() >> shift).take_while(|rest| *rest > 0);
    let marks: Vec<u8> = bits.map(|rest| if rest & 1 == 1 { 0 } else { password[0] }).collect();
    let mut sum = md5(&[password, magic.as_bytes(), salt, &filler, &marks]);
    for round in 0..1_000 {
        let (first, last) =
            if round % 2 == 1 { (password, sum.as_slice()) } else { (sum.as_slice(), password) };
        let salt = if round % 3 == 0 { &[] } else { salt };
        let again = if round % 7 == 0 { &[] } else { password };
        sum = md5(&[first, salt, again, last]);
    }
    let letters = GROUPS.iter().flat_map(|group| {
        let value = group.iter().fold(0, |value, at| (value << 8) | usize::from(sum[*at]));
        (0..=group.len()).map(move |place| ALPHABET[(value >> (6 * place)) & 0x3f])
    });
    letters.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Made by Apache's `htpasswd` and by `openssl passwd -1`.
    #[test]
    fn the_usual_hashes_are_verified() {
        for hash in [
            "$apr1$.FypoWK5$uvZJUAruhF4kI7LcMrR/G.",
            "$1$Uecrokb5$PuNoyL5DF/4WTByvKnHlB.",
            "{SHA}W8r/fyL/UzygmbNAjq2HbA67qac=",
            "{PLAIN}open sesame",
            "$2y$05$GSO0SgVPxKueS1neKbnl6uwjli9JTAk465fsUPlvFO25F//6STwOO",
            "$5$x3LYIGFcVpKvbcbh$gr/OowtYVJReyC3A3vQRuc.VSx9zguZlwdWxBnZBrhA",
            "$6$rounds=1000$xqOSvVGiozH5FGly$RR3jEBLnuMjmAJa0mfIWoFVUZVt/SemUuE.tTOeckUfKQON6cB2VtAC/uNlO.uV6jY0SwQ.JjmJ5YjzNj8th71",
        ] {
            let parsed = Hash::parse(hash).unwrap();
            assert!(parsed.matches(b"open sesame"), "{hash}");
            assert!(!parsed.matches(b"open sesamf") && !parsed.matches(b""), "{hash}");
        }
        let long = Hash::parse("$apr1$dnDE1nXX$lPNWlMZzy8N7D7rlEAaIN0").unwrap();
        assert!(long.matches("a password of more than thirty-two bytes: ü".as_bytes()));
    }

    #[test]
    fn weak_costly_and_broken_hashes_admit_nobody() {
        for hash in ["", "open sesame", "qXdlgai/bALJk", "$2y$31$x", "$6$rounds=999999999$a$b"] {
            assert!(Hash::parse(hash).is_err(), "{hash}");
        }
        for hash in ["$2y$05$", "$5$salt$", "$6$salt$a", "$apr1$$"] {
            assert!(!Hash::parse(hash).unwrap().matches(b""), "{hash}");
        }
    }
}

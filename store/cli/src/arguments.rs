//! Keeps passwords, tokens and private keys out of the command line that other users see in `ps`, and
//! out of error messages.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

/// The flags whose whole value is secret.
const SECRETS: [&[u8]; 5] =
    [b"password", b"standby-password", b"discovery-password", b"token", b"certificate-key"];
/// Its value is a name, perhaps followed by a colon and a password.
const USER: &[u8] = b"user";
/// The flags that take a public key or the name of a key's file, but may be given the key itself.
const KEY_FLAGS: [&[u8]; 3] = [b"--identity", b"--recipient", b"--backup-recipient"];
const PRIVATE_KEY: &[u8] = b"AGE-SECRET-KEY-";

/// Returns the program's name and arguments, and hides their secrets from every later reader. Call it
/// before a second thread starts.
pub fn take() -> Vec<OsString> {
    let given = without_private_keys(std::env::args_os().collect());
    let mut visible = visible_lengths();
    kijabi_allocator::mask_arguments(move |argument: &[u8]| {
        visible(argument).min(before_private_key(argument).unwrap_or(argument.len()))
    });
    given
}

/// Cuts private keys out of a command that has a flag for keys. Its errors quote the arguments, and a
/// shell may have split the text of a key's file into several.
pub fn without_private_keys(arguments: Vec<OsString>) -> Vec<OsString> {
    let is_for_keys = |argument: &OsString| {
        let name = argument.as_encoded_bytes().split(|byte| *byte == b'=').next();
        name.is_some_and(|it| KEY_FLAGS.contains(&it))
    };
    if !arguments.iter().take_while(|it| *it != "--").any(is_for_keys) {
        return arguments;
    }
    let cut = |argument: OsString| match before_private_key(argument.as_encoded_bytes()) {
        Some(length) => {
            OsString::from_vec([&argument.as_encoded_bytes()[..length], b"(hidden)"].concat())
        }
        None => argument,
    };
    arguments.into_iter().map(cut).collect()
}

/// How many bytes precede the secret part of a private key of age, if there is one.
fn before_private_key(argument: &[u8]) -> Option<usize> {
    let at = argument.windows(PRIVATE_KEY.len()).position(|it| it == PRIVATE_KEY)?;
    Some(at + PRIVATE_KEY.len())
}

/// For each argument in turn, how many of its first bytes are no secret.
fn visible_lengths() -> impl FnMut(&[u8]) -> usize {
    // The flag before this argument, if it still lacks its value.
    let mut open_flag = Vec::new();
    move |argument| {
        if let Some(length) = visible_of_value(&std::mem::take(&mut open_flag), argument) {
            return length;
        }
        // etcd's flags may have a single dash.
        let flag = argument.strip_prefix(b"--").or_else(|| argument.strip_prefix(b"-"));
        let flag = flag.unwrap_or_default();
        let Some(equals) = flag.iter().position(|byte| *byte == b'=') else {
            open_flag = flag.to_vec();
            return argument.len();
        };
        let value = &flag[equals + 1..];
        let visible = visible_of_value(&flag[..equals], value).unwrap_or(value.len());
        argument.len() - value.len() + visible
    }
}

/// `None` for a flag that never has a secret.
fn visible_of_value(flag: &[u8], value: &[u8]) -> Option<usize> {
    if flag == USER {
        let colon = value.iter().position(|byte| *byte == b':');
        return Some(colon.map_or(value.len(), |at| at + 1));
    }
    SECRETS.contains(&flag).then_some(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_private_key_is_cut_only_from_a_command_that_takes_keys() {
        for (given, kept) in [
            ("--identity AGE-SECRET-KEY-1Q", "--identity AGE-SECRET-KEY-(hidden)"),
            ("--recipient=age1,AGE-SECRET-KEY-PQ-1Q", "--recipient=age1,AGE-SECRET-KEY-(hidden)"),
            ("--identity # AGE-SECRET-KEY-1Q", "--identity # AGE-SECRET-KEY-(hidden)"),
            ("kv put -- --identity AGE-SECRET-KEY-1Q", "kv put -- --identity AGE-SECRET-KEY-1Q"),
        ] {
            let words = without_private_keys(given.split(' ').map(OsString::from).collect());
            assert_eq!(words, kept.split(' ').collect::<Vec<_>>());
        }
    }

    #[test]
    fn only_secrets_are_hidden() {
        for (given, shown) in [
            ("kv watch --user root:a:b key", "kv watch --user root: key"),
            ("--user=root:a=b --user root", "--user=root: --user root"),
            ("--password --token key", "--password  key"),
            ("-standby-password=a -standby-password b", "-standby-password= -standby-password "),
            ("join a:1 --token a.b --certificate-key=c", "join a:1 --token  --certificate-key="),
            (
                "--password-file a --token-ttl=1h token b",
                "--password-file a --token-ttl=1h token b",
            ),
        ] {
            let mut visible = visible_lengths();
            let words: Vec<_> = given.split(' ').map(|it| &it[..visible(it.as_bytes())]).collect();
            assert_eq!(words.join(" "), shown);
        }
    }
}

//! Groups keys by their first parts, as `du` groups files by directory.

use bytes::Bytes;
use kijabi_proto::usage as pb;

/// Bytes of a group's name beyond the prefix. Groups that differ only later count as one.
const NAME_BYTES_MAX: usize = 256;

/// Selects the keys below a prefix, and groups them by their next parts.
#[derive(Clone, Debug)]
pub struct Grouping {
    prefix: Bytes,
    depth: u32,
    separator: u8,
}

impl Grouping {
    /// `depth` counts the separators after the prefix, except for one right after it.
    pub fn new(prefix: Bytes, depth: u32, separator: u8) -> Self {
        Self { prefix, depth, separator }
    }

    /// What all of its keys begin with.
    pub fn prefix(&self) -> &Bytes {
        &self.prefix
    }

    /// The deepest directory of `key` within the depth, or the key itself if it is in none. `None`
    /// if it is not below the prefix.
    pub fn group<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let rest = key.strip_prefix(&self.prefix[..])?;
        let rest = &rest[..rest.len().min(NAME_BYTES_MAX)];
        let separators = (1..rest.len()).filter(|at| rest[*at] == self.separator);
        let end = separators.take(self.depth as usize).last().map_or(rest.len(), |at| at + 1);
        Some(&key[..self.prefix.len() + end])
    }
}

impl From<pb::Grouping> for Grouping {
    fn from(it: pb::Grouping) -> Self {
        Self::new(it.prefix, it.depth, it.separator as u8)
    }
}

impl From<&Grouping> for pb::Grouping {
    fn from(it: &Grouping) -> Self {
        Self { prefix: it.prefix.clone(), depth: it.depth, separator: it.separator.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_counts_for_its_directory_or_else_for_itself() {
        for (prefix, depth, key, group) in [
            ("", 2, "/registry/pods/default/a", Some("/registry/pods/")),
            ("", 2, "/app/k1", Some("/app/")),
            ("", 1, "app/a/k1", Some("app/")),
            ("", 2, "flat", Some("flat")),
            ("/app", 1, "/app/a/k1", Some("/app/a/")),
            ("/app/", 2, "/app/k1", Some("/app/k1")),
            ("/app/", 2, "/app/", Some("/app/")),
            ("/app/", 2, "/apple", None),
        ] {
            let found = Grouping::new(prefix.into(), depth, b'/').group(key.as_bytes());
            assert_eq!(found, group.map(str::as_bytes), "{key} below {prefix:?}");
        }
        let long = Grouping::new(Bytes::new(), 2, b'/').group(&[b'k'; 1_000]);
        assert_eq!(long.unwrap().len(), NAME_BYTES_MAX);
    }
}

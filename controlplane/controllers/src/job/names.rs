//! Names a Job's pods, so that a create with an unknown outcome can be repeated.
//!
//! The next pod takes the name that is in doubt. However late the first request arrives, only one of
//! the two is stored.

// Differs from Kubernetes: there the API server generates the name, after mutating admission.

use std::collections::BTreeSet;

use kijabi_common::rng;

/// The alphabet of `generateName`.
const LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
const SUFFIX_LENGTH: usize = 5;

/// A name with this `generateName` that is not `taken`: one of `in_doubt`, or a new one.
pub(super) fn next(
    prefix: &str,
    in_doubt: &mut BTreeSet<String>,
    is_taken: impl Fn(&str) -> bool,
) -> String {
    let prefix = format!("{prefix:.*}", super::pod::PREFIX_MAX);
    let fits =
        |name: &&String| name.strip_prefix(&prefix).is_some_and(|it| it.len() == SUFFIX_LENGTH);
    // Also if it is taken by now: the plan has not counted that pod, so this create must fail.
    if let Some(name) = in_doubt.iter().find(fits).cloned() {
        in_doubt.remove(&name);
        return name;
    }
    loop {
        let letter = |_| char::from(LETTERS[rng::below(LETTERS.len() as u64) as usize]);
        let name: String = prefix.chars().chain((0..SUFFIX_LENGTH).map(letter)).collect();
        if !is_taken(&name) {
            return name;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_in_doubt_is_used_once_and_only_for_its_index() {
        let mut in_doubt = BTreeSet::from(["job-1-aaaaa".to_owned()]);
        let mut name = |prefix| next(prefix, &mut in_doubt, |name| !name.ends_with('b'));
        assert!(name("job-0-").ends_with('b'));
        assert_eq!(name("job-1-"), "job-1-aaaaa");
        assert!(name("job-1-").ends_with('b'));
        assert_eq!(next(&"x".repeat(64), &mut in_doubt, |_| false).len(), 63);
    }
}

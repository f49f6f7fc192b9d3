//! Which releases may run in one cluster: as in etcd and Kubernetes, only two consecutive ones.
//!
//! This concerns running programs only. Stored data of every release opens.

/// The version of this program.
pub const OWN: &str = env!("CARGO_PKG_VERSION");
/// The major and minor version of the last release. It is not derived from [`OWN`], because a build
/// has that release's number until its own is given.
const PREVIOUS: (u32, u32) = (0, 5);
/// What to do about a program that is too old.
pub const REMEDY: &str = "upgrade all machines one release at a time, or stop Kijabi on all of \
                          them before you install the new program";

/// Fails if programs of these two versions may not run together. A version that cannot be parsed is
/// not Kijabi's, and passes.
pub fn check(one: &str, other: &str) -> Result<(), String> {
    let Some((one, other)) = parse(one).zip(parse(other)) else { return Ok(()) };
    let older = one.min(other);
    if older >= PREVIOUS && are_adjacent(older, one.max(other)) {
        return Ok(());
    }
    let (major, minor) = older;
    Err(format!(
        "going from release {major}.{minor} to the new program would skip {major}.{}: {REMEDY}",
        minor.saturating_add(1)
    ))
}

fn are_adjacent((major, minor): (u32, u32), newer: (u32, u32)) -> bool {
    newer <= (major, minor.saturating_add(1)) || newer == (major.saturating_add(1), 0)
}

/// The major and the minor version.
pub fn parse(version: &str) -> Option<(u32, u32)> {
    let mut parts = version.trim_start_matches('v').split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_releases_from_the_previous_one_on_run_together() {
        for (older, newer, skipped) in [
            ("0.5.0", "0.5.0", None),
            ("0.5.3", "0.6.0-rc.1", None),
            ("0.9.0", "1.0.2", None),
            ("unknown", "0.6.0", None),
            ("0.4.0", "0.5.0", Some("0.5")),
            ("0.2.0", "0.6.0", Some("0.3")),
            ("0.5.0", "0.7.0", Some("0.6")),
            ("0.9.0", "1.1.0", Some("0.10")),
        ] {
            let refusal = check(older, newer).err();
            assert_eq!(refusal, check(newer, older).err());
            let named = refusal.as_ref().and_then(|it| it.split_once("skip ")?.1.split_once(':'));
            assert_eq!(named.map(|it| it.0), skipped, "{older} and {newer}");
        }
    }

    #[test]
    fn the_previous_release_keeps_up_with_the_version_and_the_installers_know_it() {
        assert!(are_adjacent(PREVIOUS, parse(OWN).unwrap()), "raise PREVIOUS");
        let too_old = format!("{}.[1-{}].*", PREVIOUS.0, PREVIOUS.1 - 1);
        assert!(include_str!("../../../packaging/debian/preinst").contains(&too_old));
        assert!(include_str!("../../../packaging/install.sh").contains(&too_old));
    }
}

//! The version of Kubernetes that this program implements, and the API levels that it can serve.

use std::fmt;

/// Everything else that names the version is derived from this, the schema table too.
pub const GIT_VERSION: &str = "v1.37.4";

/// The minor version of [`GIT_VERSION`].
pub const MINOR: u32 = match GIT_VERSION.as_bytes() {
    [b'v', b'1', b'.', tens, ones, b'.', ..] => (*tens - b'0') as u32 * 10 + (*ones - b'0') as u32,
    _ => panic!("GIT_VERSION is not of the form v1.MM.P"),
};

/// The processor's name as Go, OCI and Kubernetes spell it.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The minor version of Kubernetes whose kinds and fields a cluster serves. It stays below
/// [`Level::CURRENT`] while an API server of the previous release may still use the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Level(u32);

impl Level {
    /// That of [`GIT_VERSION`].
    pub const CURRENT: Self = Self(MINOR);
    /// The oldest that can be served, and that of data which does not name its level.
    pub const OLDEST: Self = Self(36);

    /// The level of Kubernetes 1.`minor`.
    pub const fn new(minor: u32) -> Self {
        Self(minor)
    }

    /// The 37 of 1.37.
    pub const fn minor(self) -> u32 {
        self.0
    }

    /// Reads `1.37`, `v1.37.4` or `v1.37.4+k3s1`.
    pub fn parse(version: &str) -> Option<Self> {
        let rest = version.strip_prefix('v').unwrap_or(version).strip_prefix("1.")?;
        let minor = rest.split('.').next().filter(|minor| !minor.starts_with('+'))?;
        minor.parse().ok().map(Self)
    }

    /// The level of an API server, from `minor` and `emulationMinor` of its `/version`.
    pub fn of_server(minor: &str, emulation_minor: Option<&str>) -> Option<Self> {
        let minor = emulation_minor.filter(|it| !it.is_empty()).unwrap_or(minor);
        minor.trim_end_matches('+').parse().ok().map(Self)
    }
}

impl fmt::Display for Level {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "1.{}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_are_read_from_versions() {
        assert_eq!(Level::parse(GIT_VERSION), Some(Level::CURRENT));
        for good in ["1.36", "v1.36.2", "v1.36.2+k3s1", "v1.36.0-rc.1"] {
            assert_eq!(Level::parse(good), Some(Level::new(36)), "{good}");
        }
        for bad in ["", "36", "1.", "2.36", "1.x", "1.+36", "1.99999999999"] {
            assert_eq!(Level::parse(bad), None, "{bad}");
        }
        assert_eq!(Level::of_server("37", Some("36")), Some(Level::new(36)));
        assert_eq!(Level::of_server("30+", Some("")), Some(Level::new(30)));
    }
}

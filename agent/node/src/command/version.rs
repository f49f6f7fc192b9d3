//! The version of containerd's programs, which differs in its form between their builds.

use crate::Error;

/// What `containerd --version` or `ctr --version` prints.
pub(crate) struct Version(pub(crate) String);

impl Version {
    pub(crate) async fn of(program: &str) -> Result<Self, Error> {
        let output = crate::command::command(program).arg("--version").output().await;
        let output = output.map_err(Error::file(program))?;
        if !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr);
            let (status, errors) = (output.status, errors.trim());
            return Err(Error::config(format!(
                "`{program} --version` ended with {status}: {errors}"
            )));
        }
        let text = String::from_utf8_lossy(&output.stdout);
        Ok(Self(text.lines().next().unwrap_or_default().to_owned()))
    }

    pub(crate) fn is_2_or_later(&self) -> bool {
        let number = self.0.split_whitespace().nth(2).unwrap_or_default();
        let major = number.trim_start_matches('v').split('.').next().unwrap_or_default();
        self.0.contains("containerd/v2") || major.parse::<u32>().is_ok_and(|major| major >= 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_builds_of_debian_docker_and_upstream_are_understood() {
        for (line, expected) in [
            ("containerd github.com/containerd/containerd 1.6.20~ds1 1.6.20~ds1-1+deb12u3", false),
            ("containerd containerd.io 1.7.27 05044ec0", false),
            ("containerd containerd.io v2.1.5 fcd43222", true),
            ("containerd github.com/containerd/containerd/v2 2.1.9+ds1 2.1.9+ds1-1", true),
        ] {
            assert_eq!(Version(line.to_owned()).is_2_or_later(), expected, "{line}");
        }
    }
}

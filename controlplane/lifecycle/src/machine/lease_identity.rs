//! This machine's `holderIdentity` for leader election.
//!
//! It is persisted in the locked data directory, so a process that restarts after a crash resumes
//! its Leases at once. The node name would not do: a replacement machine may reuse it while the old
//! one is only partitioned.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::Context as _;
use kijabi_common::rng;
use kijabi_pki::write_private;

const FILE: &str = "holder";

// Differs from Kubernetes: there each process has a new identity, and waits for its predecessor's
// Lease to expire.
/// Returns the identity, such as `m1_5f0c2a9e41d7b386`.
pub fn name(data: &Path, node_name: &str) -> anyhow::Result<String> {
    let path = data.join(FILE);
    let own = match std::fs::read_to_string(&path) {
        Ok(known) if !known.trim().is_empty() => known.trim().to_owned(),
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("cannot read {}", path.display()));
        }
        _ => {
            let new = format!("{:016x}", rng::positive_i64());
            write_private(&path, new.as_bytes())?;
            new
        }
    };
    Ok(format!("{node_name}_{own}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_keeps_its_name_and_another_one_has_another() {
        let (folder, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let first = name(folder.path(), "m1").unwrap();
        assert!(first.starts_with("m1_"), "{first}");
        assert_eq!(name(folder.path(), "m1").unwrap(), first);
        assert_ne!(name(other.path(), "m1").unwrap(), first);
        std::fs::write(folder.path().join(FILE), "").unwrap();
        assert_ne!(name(folder.path(), "m1").unwrap(), "m1_", "cut off while it was written");
    }
}

//! The users and roles of a snapshot. No other call of etcd's API gives their password hashes.

use std::collections::BTreeMap;

use kijabi_machine::exchange::Bucket;
use kijabi_proto::authpb::permission::Type;
use kijabi_proto::authpb::{Permission, Role, User};
use kijabi_snapshot::SnapshotFile;
use prost::Message as _;

use crate::format::fingerprint;

const ENABLED: &[u8] = b"authEnabled";
const REVISION: &[u8] = b"authRevision";
/// The name of the user that auth needs, and of its role.
const ROOT: &str = "root";

/// The rows of etcd's three auth buckets.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Users {
    rows: BTreeMap<(Bucket, Vec<u8>), Vec<u8>>,
}

impl Users {
    pub(crate) const BUCKETS: [Bucket; 3] = [Bucket::Auth, Bucket::AuthUsers, Bucket::AuthRoles];

    pub(crate) fn read(file: &SnapshotFile) -> anyhow::Result<Self> {
        let mut rows = BTreeMap::new();
        for bucket in Self::BUCKETS {
            file.try_scan(bucket, &mut |key, value| {
                rows.insert((bucket, key.to_vec()), value.to_vec());
                anyhow::Ok(())
            })?;
        }
        Ok(Self { rows })
    }

    /// The keys and values of one bucket, in their order.
    pub(crate) fn rows(&self, bucket: Bucket) -> impl Iterator<Item = (&[u8], &[u8])> {
        let own = self.rows.iter().filter(move |(place, _)| place.0 == bucket);
        own.map(|(place, value)| (&place.1[..], &value[..]))
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.rows.get(&(Bucket::Auth, ENABLED.to_vec())).is_some_and(|it| it[..] == [1])
    }

    /// As [`SeenUsers::auth`](crate::format::SeenUsers::auth).
    pub(crate) fn auth(&self) -> u64 {
        let row = self.rows.get(&(Bucket::Auth, REVISION.to_vec())).and_then(|it| it.first_chunk());
        row.map_or(0, |it| u64::from_be_bytes(*it) << 1 | u64::from(self.is_enabled()))
    }

    pub(crate) fn digest(&self) -> u64 {
        let parts = self.rows.iter().flat_map(|(place, value)| [&place.1, value]);
        let sums: Vec<u8> = parts.flat_map(|it| fingerprint(it).to_be_bytes()).collect();
        fingerprint(&sums)
    }

    /// For a moment between two snapshots: only the rights that both have, with the later passwords.
    pub(crate) fn until(&self, later: &Self) -> anyhow::Result<Self> {
        // Without auth, everybody had all rights.
        if !self.is_enabled() {
            return Ok(later.clone());
        }
        let mut rows = BTreeMap::new();
        for (place, new) in &later.rows {
            let kept = match (place.0, self.rows.get(place)) {
                (Bucket::AuthUsers, Some(old)) => common_user(old, new)?,
                (Bucket::AuthRoles, Some(old)) => common_role(old, new)?,
                (Bucket::Auth, _) => new.clone(),
                _ => continue,
            };
            rows.insert(place.clone(), kept);
        }
        // Auth stays on even if it was turned off later, and so needs its administrator.
        rows.insert((Bucket::Auth, ENABLED.to_vec()), vec![1]);
        let root = (Bucket::AuthUsers, ROOT.as_bytes().to_vec());
        if let Some(old) = self.rows.get(&root) {
            rows.entry(root).or_insert_with(|| old.clone());
        }
        Ok(Self { rows })
    }
}

fn common_user(old: &[u8], new: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut roles = User::decode(old)?.roles;
    let new = User::decode(new)?;
    roles.retain(|role| new.roles.contains(role) || (role == ROOT && new.name == ROOT));
    Ok(User { roles, ..new }.encode_to_vec())
}

fn common_role(old: &[u8], new: &[u8]) -> anyhow::Result<Vec<u8>> {
    let old = Role::decode(old)?;
    let mut role = Role::decode(new)?;
    let common =
        |new: &Permission| old.key_permission.iter().find_map(|old| common_permission(old, new));
    role.key_permission = role.key_permission.iter().filter_map(common).collect();
    Ok(role.encode_to_vec())
}

fn common_permission(old: &Permission, new: &Permission) -> Option<Permission> {
    let both = i32::from(Type::Readwrite);
    if old.key != new.key || old.range_end != new.range_end {
        None
    } else if old.perm_type == new.perm_type || old.perm_type == both {
        Some(new.clone())
    } else {
        (new.perm_type == both).then(|| old.clone())
    }
}

#[cfg(test)]
mod tests {
    use Type::{Read, Readwrite, Write};

    use super::*;

    /// Each user is a name, a password and roles. The only role is `app`.
    fn state(is_enabled: bool, users: &[&str], app: &[(&'static str, Type)]) -> Users {
        let mut rows = BTreeMap::new();
        rows.insert((Bucket::Auth, ENABLED.to_vec()), vec![u8::from(is_enabled)]);
        for words in users {
            let mut words = words.split(' ').map(str::to_owned);
            let user = User {
                name: words.next().unwrap().into(),
                password: words.next().unwrap().into(),
                roles: words.collect(),
                options: None,
            };
            rows.insert((Bucket::AuthUsers, user.name.to_vec()), user.encode_to_vec());
        }
        let permission = |&(key, kind): &(&'static str, Type)| Permission {
            perm_type: kind.into(),
            key: key.into(),
            ..Permission::default()
        };
        let role =
            Role { name: "app".into(), key_permission: app.iter().map(permission).collect() };
        rows.insert((Bucket::AuthRoles, b"app".to_vec()), role.encode_to_vec());
        Users { rows }
    }

    #[test]
    fn a_moment_between_two_snapshots_has_only_the_rights_of_both() {
        let earlier = state(
            true,
            &["root old root", "gone pw root", "ann pw app root", "bob pw"],
            &[("a", Readwrite), ("b", Read), ("c", Read), ("d", Write)],
        );
        let later = state(
            true,
            &["root new root", "added pw root", "ann pw app", "bob pw app"],
            &[("a", Read), ("b", Readwrite), ("c", Write), ("e", Read)],
        );
        let both =
            state(true, &["root new root", "ann pw app", "bob pw"], &[("a", Read), ("b", Read)]);
        assert!(earlier.until(&later).unwrap() == both);
    }

    #[test]
    fn auth_is_on_if_either_snapshot_has_it_and_then_has_its_administrator() {
        let open = state(false, &[], &[]);
        let closed = state(true, &["root pw root"], &[]);
        assert!(open.until(&closed).unwrap() == closed);
        assert!(closed.until(&open).unwrap() == closed);
        assert!(closed.until(&state(false, &["root pw"], &[])).unwrap() == closed);
    }
}

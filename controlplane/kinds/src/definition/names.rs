//! Interns the names of custom kinds for the life of the process.
//!
//! Built-in kinds have `&'static str` names, so custom kinds need them too. A repeated name costs
//! nothing, and new names are refused once the pool reaches its limit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::kind::Subresource;

/// The pool's limit, enough for about 200,000 CRDs.
// Differs from Kubernetes: beyond it, CRDs with new names are not served until a restart.
const BYTES_MAX: usize = 64 << 20;
/// The overhead of an entry.
const ENTRY_BYTES: usize = 32;

const SUBRESOURCE_VERBS: &[&str] = &["get", "patch", "update"];

/// The pool is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many names of custom resources since this server was started")]
pub(super) struct TooManyNames;

struct Pool {
    texts: BTreeSet<&'static str>,
    lists: BTreeSet<&'static [&'static str]>,
    subresources: BTreeMap<(&'static str, bool, bool), &'static [Subresource]>,
    bytes: usize,
}

static POOL: Mutex<Pool> = Mutex::new(Pool {
    texts: BTreeSet::new(),
    lists: BTreeSet::new(),
    subresources: BTreeMap::new(),
    bytes: 0,
});

fn pool() -> MutexGuard<'static, Pool> {
    // Each change is one insertion, so a panic elsewhere leaves nothing half done.
    POOL.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Interns a name.
pub(super) fn text(text: &str) -> Result<&'static str, TooManyNames> {
    pool().text(text)
}

/// Interns a list of names.
pub(super) fn list<'a>(
    texts: impl IntoIterator<Item = &'a str>,
) -> Result<&'static [&'static str], TooManyNames> {
    let mut pool = pool();
    let texts = texts.into_iter().map(|one| pool.text(one)).collect::<Result<Vec<_>, _>>()?;
    if let Some(known) = pool.lists.get(texts.as_slice()).copied() {
        return Ok(known);
    }
    pool.charge(texts.len() * size_of::<&str>())?;
    let kept: &'static [&'static str] = Box::leak(texts.into_boxed_slice());
    pool.lists.insert(kept);
    Ok(kept)
}

/// The subresources of a custom kind.
pub(super) fn subresources(
    kind: &str,
    has_status: bool,
    has_scale: bool,
) -> Result<&'static [Subresource], TooManyNames> {
    let mut pool = pool();
    let kind = pool.text(kind)?;
    let key = (kind, has_status, has_scale);
    if let Some(known) = pool.subresources.get(&key).copied() {
        return Ok(known);
    }
    let verbs = SUBRESOURCE_VERBS;
    let status = Subresource { name: "status", gvk: ("", "", kind), verbs };
    let scale = Subresource { name: "scale", gvk: ("autoscaling", "v1", "Scale"), verbs };
    let all = [has_status.then_some(status), has_scale.then_some(scale)];
    let all: Vec<Subresource> = all.into_iter().flatten().collect();
    pool.charge(all.len() * size_of::<Subresource>())?;
    let kept: &'static [Subresource] = Box::leak(all.into_boxed_slice());
    pool.subresources.insert(key, kept);
    Ok(kept)
}

impl Pool {
    fn charge(&mut self, bytes: usize) -> Result<(), TooManyNames> {
        let total = self.bytes + bytes + ENTRY_BYTES;
        if total > BYTES_MAX {
            return Err(TooManyNames);
        }
        self.bytes = total;
        Ok(())
    }

    fn text(&mut self, text: &str) -> Result<&'static str, TooManyNames> {
        if let Some(known) = self.texts.get(text).copied() {
            return Ok(known);
        }
        self.charge(text.len())?;
        let kept: &'static str = Box::leak(Box::<str>::from(text));
        self.texts.insert(kept);
        Ok(kept)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_interned() {
        let (first, second) = (text("widgets").unwrap(), text(&["wid", "gets"].concat()).unwrap());
        assert!(std::ptr::eq(first, second));
        let (first, second) = (list(["a", "b"]).unwrap(), list(["a", "b"]).unwrap());
        assert!(std::ptr::eq(first, second));
        assert_eq!(subresources("Widget", true, true).unwrap().len(), 2);
        assert!(text(&"x".repeat(BYTES_MAX)).is_err());
    }
}

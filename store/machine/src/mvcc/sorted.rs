//! A list in the order of its items' keys, which is searched without reading most of them.
//!
//! Each key is an allocation of its own, so a plain binary search misses the CPU's cache two or three
//! times at every step. This one searches four bytes of each key, those after the common prefix.

use std::ops::Deref;

pub(super) trait Keyed {
    fn key(&self) -> &[u8];
}

#[derive(Debug)]
pub(super) struct Sorted<T> {
    items: Vec<T>,
    /// All keys begin with it.
    prefix: Box<[u8]>,
    heads: Vec<u32>,
}

/// The first bytes, padded with zeros: a smaller key never has a larger head.
fn head(rest: &[u8]) -> u32 {
    u32::from_be_bytes(std::array::from_fn(|at| rest.get(at).copied().unwrap_or(0)))
}

impl<T: Keyed> Sorted<T> {
    pub(super) fn new(items: Vec<T>) -> Self {
        let mut sorted = Self { items, prefix: Box::default(), heads: Vec::new() };
        sorted.renew();
        sorted
    }

    fn renew(&mut self) {
        let [first, last] =
            [self.items.first(), self.items.last()].map(|it| it.map_or(&[][..], T::key));
        let common = first.iter().zip(last).take_while(|(one, other)| one == other).count();
        self.prefix = first[..common].into();
        self.heads.clear();
        self.heads.extend(self.items.iter().map(|item| head(&item.key()[common..])));
    }

    /// As `binary_search`.
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let Some(rest) = key.strip_prefix(&*self.prefix) else {
            return Err(if *key < *self.prefix { 0 } else { self.items.len() });
        };
        let wanted = head(rest);
        let from = self.heads.partition_point(|head| *head < wanted);
        let alike = self.heads[from..].partition_point(|head| *head == wanted);
        let found = self.items[from..from + alike].binary_search_by(|item| item.key().cmp(key));
        found.map(|at| from + at).map_err(|at| from + at)
    }

    pub(super) fn insert(&mut self, at: usize, item: T) {
        self.items.insert(at, item);
        self.heads.insert(at, 0);
        self.rekey(at);
    }

    /// To be called when the key of an item has changed, within the order.
    pub(super) fn rekey(&mut self, at: usize) {
        match self.items[at].key().strip_prefix(&*self.prefix) {
            Some(rest) => self.heads[at] = head(rest),
            None => self.renew(),
        }
    }

    pub(super) fn remove(&mut self, at: usize) -> T {
        self.heads.remove(at);
        self.items.remove(at)
    }

    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let rest = Self::new(self.items.split_off(at));
        self.renew();
        rest
    }

    pub(super) fn append(&mut self, later: Self) {
        self.items.extend(later.items);
        self.renew();
    }

    /// See [`Self::rekey`].
    pub(super) fn items_mut(&mut self) -> &mut [T] {
        &mut self.items
    }
}

impl<T> Deref for Sorted<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.items
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    impl Keyed for Vec<u8> {
        fn key(&self) -> &[u8] {
            self
        }
    }

    /// Many share a prefix or a head, or differ only in zeros at their end.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        let rest = proptest::collection::vec(prop::sample::select(vec![0, 1, 255]), 0..7);
        (prop::bool::weighted(0.95), rest)
            .prop_map(|(is_usual, rest)| [vec![1; usize::from(is_usual) * 3], rest].concat())
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn it_finds_what_a_binary_search_finds(keys in proptest::collection::vec(key(), 1..80)) {
            let (mut sorted, mut plain) = (Sorted::new(Vec::new()), Vec::new());
            for (turn, key) in keys.iter().enumerate() {
                match plain.binary_search(key) {
                    Ok(at) => prop_assert_eq!(sorted.remove(at), plain.remove(at)),
                    Err(at) => {
                        sorted.insert(at, key.clone());
                        plain.insert(at, key.clone());
                    }
                }
                let later = (turn % 9 == 8).then(|| sorted.split_off(plain.len() / 2));
                for part in later.iter().chain([&sorted]) {
                    for key in &keys {
                        prop_assert_eq!(part.search(key), part.binary_search(key));
                    }
                }
                if let Some(later) = later {
                    sorted.append(later);
                }
                prop_assert_eq!(&sorted[..], &plain[..]);
            }
        }
    }
}

//! Shares one allocation among equal values that recur.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::limits::INTERNED_MAX;

/// The most recently seen values, newest first.
#[derive(Debug)]
pub(crate) struct Interner<T: ?Sized>(VecDeque<Arc<T>>);

impl<T: PartialEq + ?Sized> Interner<T> {
    pub(crate) const fn new() -> Self {
        Self(VecDeque::new())
    }

    /// Replaces `value` by an equal interned one, if there is one.
    pub(crate) fn share(&mut self, value: &mut Arc<T>) {
        let equal = self.0.iter().position(|known| known == value);
        if let Some(known) = equal.and_then(|at| self.0.remove(at)) {
            *value = known;
        }
        self.0.truncate(INTERNED_MAX - 1);
        self.0.push_front(value.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_shared_until_too_many_others_have_come() {
        let mut interner = Interner::new();
        let mut shared = |value| {
            let mut value = Arc::new(value);
            interner.share(&mut value);
            value
        };
        let first = shared(0);
        for (others, is_kept) in [(INTERNED_MAX - 1, true), (INTERNED_MAX, false)] {
            (1..=others).for_each(|other| assert_eq!(*shared(other), other));
            assert_eq!(Arc::ptr_eq(&shared(0), &first), is_kept);
        }
    }
}

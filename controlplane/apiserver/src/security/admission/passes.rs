//! The second mutating pass: what asks for it, and what plugins remember of the first.
//!
//! Owns: that there is at most one. Must not know: why a plugin asks. The second pass is for plugins
//! whose view of the object is out of date because a later one changed it.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

/// The mutating passes of one admission.
#[derive(Debug, Default)]
pub struct Passes {
    is_wanted: AtomicBool,
    is_second: AtomicBool,
    memories: Mutex<BTreeMap<&'static str, Box<dyn Any + Send>>>,
}

impl Passes {
    /// Asks for a second pass. During the second one this does nothing.
    pub fn ask_again(&self) {
        self.is_wanted.store(true, Ordering::Relaxed);
    }

    /// Whether this is the second pass.
    pub fn is_second(&self) -> bool {
        self.is_second.load(Ordering::Relaxed)
    }

    /// Gives `use_it` what the plugin remembers of this admission, at first the default.
    pub fn remember<T, R>(&self, plugin: &'static str, use_it: impl FnOnce(&mut T) -> R) -> R
    where
        T: Default + Send + 'static,
    {
        let mut memories = self.memories.lock();
        let memory = memories.entry(plugin).or_insert_with(|| Box::new(T::default()));
        use_it(memory.downcast_mut().expect("a plugin remembers one type"))
    }

    /// Begins the second pass if anything asked for it.
    pub(super) fn begin_second(&self) -> bool {
        let is_wanted = self.is_wanted.load(Ordering::Relaxed);
        self.is_second.store(is_wanted, Ordering::Relaxed);
        is_wanted
    }
}

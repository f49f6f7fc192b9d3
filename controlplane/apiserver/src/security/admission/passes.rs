//! Reinvocation: mutating plugins run at most once more if a later plugin has changed the object.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

/// The mutating passes of one admission.
#[derive(Debug, Default)]
pub(crate) struct Passes {
    is_wanted: AtomicBool,
    is_second: AtomicBool,
    plugin_states: Mutex<BTreeMap<&'static str, Box<dyn Any + Send>>>,
    /// Whether parts of the objects are left as text. A refusal is then followed by another
    /// admission, of the whole objects.
    pub(super) is_folded: bool,
}

impl Passes {
    /// Requests reinvocation. It has no effect during the second pass.
    pub(crate) fn ask_again(&self) {
        self.is_wanted.store(true, Ordering::Relaxed);
    }

    /// Whether this is the second pass.
    pub(crate) fn is_second(&self) -> bool {
        self.is_second.load(Ordering::Relaxed)
    }

    /// Calls `use_it` with the plugin's state for this request, which starts as the default.
    pub(crate) fn remember<T, R>(&self, plugin: &'static str, use_it: impl FnOnce(&mut T) -> R) -> R
    where
        T: Default + Send + 'static,
    {
        let mut plugin_states = self.plugin_states.lock();
        let state = plugin_states.entry(plugin).or_insert_with(|| Box::new(T::default()));
        use_it(state.downcast_mut().expect("a plugin remembers one type"))
    }

    /// Begins the second pass if anything asked for it.
    pub(super) fn begin_second(&self) -> bool {
        let is_wanted = self.is_wanted.load(Ordering::Relaxed);
        self.is_second.store(is_wanted, Ordering::Relaxed);
        is_wanted
    }
}

/// The webhooks or policies that one plugin must call again in the second pass.
#[derive(Default)]
pub(super) struct Reinvocation {
    /// The object as the plugin left it.
    pub(super) output: Option<serde_json::Value>,
    /// Those with `reinvocationPolicy: IfNeeded` that were called since the last change.
    pub(super) invoked: BTreeSet<String>,
    pub(super) to_reinvoke: BTreeSet<String>,
}

impl Reinvocation {
    pub(super) fn object_changed(&mut self) {
        self.to_reinvoke.append(&mut self.invoked);
    }
}

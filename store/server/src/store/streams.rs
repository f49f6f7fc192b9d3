//! When the streams and waits of clients end, so that the clients turn to another member.

use kijabi_common::tasks::Shutdown;

/// Each signal is a child of the one before it, and is replaced once its reasons have passed.
pub(super) struct Streams {
    serving: Shutdown,
    /// Also triggered while the member is paused.
    pub(super) all: Shutdown,
    /// Also triggered while the store is fenced.
    pub(super) ordinary: Shutdown,
    is_paused: bool,
    is_fenced: bool,
}

impl Streams {
    pub(super) fn new(serving: Shutdown) -> Self {
        let all = serving.child();
        Self { serving, ordinary: all.child(), all, is_paused: false, is_fenced: false }
    }

    pub(super) fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
        self.update();
    }

    pub(super) fn set_fenced(&mut self, is_fenced: bool) {
        self.is_fenced = is_fenced;
        self.update();
    }

    fn update(&mut self) {
        set(&mut self.all, &self.serving, self.is_paused);
        set(&mut self.ordinary, &self.all, self.is_fenced);
    }
}

fn set(signal: &mut Shutdown, parent: &Shutdown, is_ended: bool) {
    if is_ended {
        signal.trigger();
    } else if signal.is_triggered() {
        *signal = parent.child();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_and_a_fence_do_not_undo_each_other() {
        let mut streams = Streams::new(Shutdown::new());
        let ended = |it: &Streams| (it.all.is_triggered(), it.ordinary.is_triggered());
        streams.set_fenced(true);
        assert_eq!(ended(&streams), (false, true));
        streams.set_paused(true);
        streams.set_fenced(false);
        assert_eq!(ended(&streams), (true, true));
        streams.set_fenced(true);
        streams.set_paused(false);
        assert_eq!(ended(&streams), (false, true));
        streams.set_fenced(false);
        assert_eq!(ended(&streams), (false, false));
    }
}

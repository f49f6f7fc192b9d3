//! Waits for a state by looking again and again.

use std::fmt::Display;
use std::time::Duration;

use kijabi_common::clock;

/// For anything that must happen eventually, also on a loaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(90);
const INTERVAL: Duration = Duration::from_millis(20);
/// A blocking look reads a whole log or runs a program.
const BLOCKING_INTERVAL: Duration = Duration::from_millis(100);

/// The result of one look: `true`, `Some` and `Ok` end the wait.
pub trait Look {
    /// What the wait returns.
    type Found;

    /// What was found, or else what was seen instead.
    fn found(self) -> Result<Self::Found, String>;
}

impl Look for bool {
    type Found = ();

    fn found(self) -> Result<(), String> {
        self.then_some(()).found()
    }
}

impl<T> Look for Option<T> {
    type Found = T;

    fn found(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, E: Display> Look for Result<T, E> {
    type Found = T;

    fn found(self) -> Result<T, String> {
        self.map_err(|error| error.to_string())
    }
}

/// Repeats `look` until it finds something, for at most [`TIMEOUT`].
pub async fn eventually<L: Look>(what: &str, mut look: impl AsyncFnMut() -> L) -> L::Found {
    let deadline = clock::now() + TIMEOUT;
    loop {
        match look().await.found() {
            Ok(found) => return found,
            Err(seen) => assert!(clock::now() < deadline, "in vain: {what}\n{seen}"),
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The same without a runtime, and for at most `limit`.
pub fn blocking<T>(what: &str, limit: Duration, mut look: impl FnMut() -> Result<T, String>) -> T {
    let deadline = clock::now() + limit;
    loop {
        match look() {
            Ok(found) => return found,
            Err(seen) => assert!(clock::now() < deadline, "{what}: not within {limit:?}: {seen}"),
        }
        std::thread::sleep(BLOCKING_INTERVAL);
    }
}

/// Waits until `read` gives a text that contains `wanted`, and returns all of it.
pub fn text(wanted: &str, mut read: impl FnMut() -> String) -> String {
    blocking(wanted, TIMEOUT, || {
        let text = read();
        if text.contains(wanted) { Ok(text) } else { Err(text) }
    })
}

/// Asserts that `look` stays `Ok` for the whole of `span`.
pub fn always(what: &str, span: Duration, mut look: impl FnMut() -> Result<(), String>) {
    let end = clock::now() + span;
    while clock::now() < end {
        if let Err(why) = look() {
            panic!("{what}: {why}");
        }
        std::thread::sleep(BLOCKING_INTERVAL);
    }
}

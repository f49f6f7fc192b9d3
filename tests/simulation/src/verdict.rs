//! How the process of one seed ends.

use crate::kernel::{is_simulated, outside, with};

pub fn finish(passed: bool, text: &str) -> ! {
    outside(|| println!("{text}"));
    crate::intercept::exit((!passed).into())
}

pub fn fail(rule: &str, what: &str) -> ! {
    finish(false, &format!("{rule}: {what}"))
}

/// Any panic fails the seed, even one that the member would catch.
pub fn fail_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // The runtime of a process that has ended is taken from under its threads.
        if !is_simulated() || !with(|kernel| kernel.processes[kernel.process()].has_ended) {
            if std::env::var_os("RUST_BACKTRACE").is_some() {
                outside(|| report(panic));
            }
            fail("PANIC", &panic.to_string().replace('\n', " "));
        }
    }));
}

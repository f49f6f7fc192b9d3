//! Both kinds of exploration find the textbook faults.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use crate::sync::{AtomicUsize, RwLock};
use crate::{exhaustive, seeded, together};

/// The failures of both kinds of exploration.
fn failures(scenario: fn()) -> [String; 2] {
    [exhaustive(2, scenario), seeded(200, move |_| scenario())].map(Result::unwrap_err)
}

#[test]
fn a_lost_update_is_found_and_its_seed_repeats() {
    fn scenario() {
        let counter = Arc::new(AtomicUsize::new(0));
        let add = |it: Arc<AtomicUsize>| Box::new(move || it.store(it.load(SeqCst) + 1, SeqCst));
        together(vec![add(counter.clone()), add(counter.clone())]);
        assert_eq!(counter.load(SeqCst), 2, "an update is lost");
    }
    let found = failures(scenario);
    assert!(found.iter().all(|it| it.contains("an update is lost")), "{found:?}");
    assert_eq!(failures(scenario), found);
}

#[test]
fn a_nested_read_beside_a_writer_is_a_deadlock() {
    let found = failures(|| {
        let lock = Arc::new(RwLock::new(0));
        let shared = Arc::clone(&lock);
        together(vec![
            Box::new(move || drop((lock.read(), lock.read()))),
            Box::new(move || *shared.write() += 1),
        ]);
    });
    assert!(found.iter().all(|it| it.ends_with("deadlock")), "{found:?}");
}

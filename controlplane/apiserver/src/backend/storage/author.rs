//! Records a write's author in the same transaction, so that every API server's history sees it.
//!
//! The note is one key that each write overwrites. Only watches read it, and compaction removes it.

use kijabi_common::clock;
use kijabi_history::Author;
use prost::Message as _;

/// The key of the note.
pub(crate) const AUTHOR_KEY: &str = "/registry/kijabi-history/author";

tokio::task_local! {
    static AUTHOR: Option<Author>;
}

/// Runs `work`, whose writes are noted as those of `author`.
pub(crate) fn on_behalf<F: Future>(
    author: Option<Author>,
    work: F,
) -> impl Future<Output = F::Output> {
    AUTHOR.scope(author, work)
}

/// The API server as the author of updates of a status, if this task's writes are noted. A write
/// without a note gets the time of its recording, and so do those that follow it in its namespace.
pub(crate) fn own_status_update() -> Option<Author> {
    AUTHOR.try_with(Option::is_some).unwrap_or_default().then(|| Author {
        user: crate::base::user::API_SERVER.to_owned(),
        verb: "update".to_owned(),
        subresource: "status".to_owned(),
        ..Author::default()
    })
}

/// The note for a write that this task makes now.
pub(super) fn note() -> Option<Vec<u8>> {
    let encoded = |author: &Option<Author>| {
        let (author, now) =
            (author.as_ref()?, Author { time: clock::wall_ms(), ..Author::default() });
        let mut note = Vec::with_capacity(author.encoded_len() + now.encoded_len());
        // Concatenated protobuf messages decode as one.
        author.encode(&mut note).and_then(|()| now.encode(&mut note)).ok()?;
        Some(note)
    };
    AUTHOR.try_with(encoded).ok().flatten()
}

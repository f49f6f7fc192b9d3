//! Compresses superseded object versions, which only a watch or list from an old revision reads.
//!
//! Objects of one resource resemble each other, so one serves as the dictionary for many.

use std::sync::{Arc, OnceLock};

use kijabi_history::delta;

use super::Entry;
use crate::base::limits::CACHE_DICTIONARY_USES;

/// An object at one revision.
#[derive(Clone, Debug)]
pub(super) enum Version {
    Whole(Arc<Entry>),
    Packed(Arc<Packed>),
}

#[derive(Debug)]
pub(super) struct Packed {
    /// Without its JSON.
    outline: Entry,
    json: Box<[u8]>,
    dictionary: Arc<Entry>,
}

/// Packs the states of one resource.
#[derive(Debug, Default)]
pub(super) struct Packer {
    dictionary: Option<Arc<Entry>>,
    uses: usize,
    /// The state that was packed last.
    last: Option<Arc<Packed>>,
}

impl Version {
    /// The key and selector data. The JSON may be missing.
    pub(super) fn outline(&self) -> &Entry {
        match self {
            Self::Whole(entry) => entry,
            Self::Packed(packed) => &packed.outline,
        }
    }

    pub(super) fn entry(&self) -> Arc<Entry> {
        let packed = match self {
            Self::Whole(entry) => return entry.clone(),
            Self::Packed(packed) => packed,
        };
        let json = delta::apply(packed.dictionary.encoded.bytes(), &packed.json);
        Arc::new(with_json(&packed.outline, json.expect("it was packed with this dictionary")))
    }
}

impl Packer {
    /// `successor` is the state that has replaced `entry`.
    pub(super) fn pack(&mut self, entry: &Arc<Entry>, successor: Option<&Arc<Entry>>) -> Version {
        if self.uses.is_multiple_of(CACHE_DICTIONARY_USES) {
            self.dictionary = None;
        }
        self.uses += 1;
        let dictionary = self.dictionary.get_or_insert_with(|| successor.unwrap_or(entry).clone());
        let json = delta::make(dictionary.encoded.bytes(), entry.encoded.bytes());
        let mut outline = with_json(entry, Vec::new());
        let mut others =
            self.last.iter().map(|last| &last.outline).chain(successor.map(Arc::as_ref));
        if let Some(other) = others.clone().find(|other| other.labels == entry.labels) {
            outline.labels = other.labels.clone();
        }
        if let Some(other) = others.find(|other| other.fields == entry.fields) {
            outline.fields = other.fields.clone();
        }
        let (json, dictionary) = (json.as_slice().into(), dictionary.clone());
        Version::Packed(self.last.insert(Arc::new(Packed { outline, json, dictionary })).clone())
    }
}

fn with_json(entry: &Entry, json: Vec<u8>) -> Entry {
    Entry {
        place: entry.place.clone(),
        revision: entry.revision,
        labels: entry.labels.clone(),
        fields: entry.fields.clone(),
        encoded: entry.encoded.with_bytes(json),
        message: OnceLock::new(),
        parsed: OnceLock::new(),
    }
}

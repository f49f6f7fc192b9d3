//! Caches the lists behind the console's tables. Live lists follow a watch; past ones are read once.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use anyhow::Context as _;
use futures::StreamExt as _;
use jiff::Timestamp;
use kijabi_client::Key;
use kijabi_client::watch::AtPath;
use kijabi_common::supervisor::Owner;
use kijabi_common::tasks::Shutdown;
use kube::Api;
use kube::runtime::watcher::{self, Event};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::watch;

use super::item::Item;
use crate::limits;
use crate::session::Session;

pub(super) type Items = Vec<Arc<Item>>;
/// None until the first list is complete.
type Table = Option<BTreeMap<Key, Arc<Item>>>;

#[derive(Deserialize)]
struct List {
    items: Vec<Item>,
}

/// LRU caches of at most `limits::LISTS` lists each.
#[derive(Default)]
pub(super) struct Lists {
    present: Mutex<VecDeque<(String, watch::Receiver<Table>, Shutdown)>>,
    past: Mutex<VecDeque<((String, Timestamp), Items)>>,
}

impl Lists {
    /// The items of the collection at `path`, by namespace and name.
    pub(super) async fn get(&self, session: &Session, path: &str) -> anyhow::Result<Items> {
        if let Some(at) = session.at {
            return self.then(session, (path.to_owned(), at)).await;
        }
        // A watch retries forever; this reports an outage or a revoked permission instead of stale
        // rows.
        session.get(&format!("{path}?limit=1")).await?;
        let mut table = self.follow(session, path);
        let listed = tokio::time::timeout(limits::REQUEST_TIMEOUT, table.wait_for(Option::is_some));
        let listed = listed.await.with_context(|| format!("{path} takes too long"))??;
        Ok(listed.iter().flat_map(BTreeMap::values).cloned().collect())
    }

    /// Ends the watches, which would return from an outage only after their back-off.
    pub(super) fn forget_present(&self) {
        for (.., stop) in self.present.lock().drain(..) {
            stop.trigger();
        }
    }

    async fn then(&self, session: &Session, key: (String, Timestamp)) -> anyhow::Result<Items> {
        if let Some((_, items)) = self.past.lock().iter().find(|(known, _)| *known == key) {
            return Ok(items.clone());
        }
        let list: List = session.read(&key.0).await?;
        let mut items: Items = list.items.into_iter().map(Arc::new).collect();
        items.sort_by(|a, b| (a.namespace(), a.name()).cmp(&(b.namespace(), b.name())));
        let mut past = self.past.lock();
        past.push_front((key, items.clone()));
        past.truncate(limits::LISTS);
        Ok(items)
    }

    fn follow(&self, session: &Session, path: &str) -> watch::Receiver<Table> {
        let mut present = self.present.lock();
        let known = present.iter().position(|(known, ..)| known == path);
        let entry = known.and_then(|index| present.remove(index)).unwrap_or_else(|| {
            let ((sender, receiver), stop) = (watch::channel(None), Shutdown::new());
            let api = Api::all_with(session.client.clone(), &path.to_owned());
            let start = move || keep(api.clone(), sender.clone());
            Owner::new("console").spawn_until("console-watch", &stop, start);
            (path.to_owned(), receiver, stop)
        });
        let table = entry.1.clone();
        present.push_front(entry);
        if present.len() > limits::LISTS
            && let Some((.., stop)) = present.pop_back()
        {
            stop.trigger();
        }
        table
    }
}

async fn keep(api: Api<AtPath<Item>>, table: watch::Sender<Table>) {
    let mut events = kijabi_client::watch::events("console", api, watcher::Config::default());
    let mut listed = BTreeMap::new();
    while let Some(event) = events.next().await {
        match event {
            Event::Init => listed.clear(),
            Event::InitApply(Ok(item)) => _ = listed.insert(Key::of(&item), Arc::new(item.0)),
            Event::InitDone => _ = table.send_replace(Some(std::mem::take(&mut listed))),
            Event::Apply(Ok(item)) => table.send_modify(|table| {
                table.get_or_insert_default().insert(Key::of(&item), Arc::new(item.0));
            }),
            Event::Delete(Ok(item)) => table.send_modify(|table| {
                table.get_or_insert_default().remove(&Key::of(&item));
            }),
            _ => {}
        }
    }
}

//! Lists every object that the history knows, deleted ones included, without reading all its changes.

use crate::changes::previous;
use crate::database::total_order;
use crate::{Error, Found, History, ObjectId, Query, State, keys};

/// An object that exists or has recorded changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Known {
    /// The object's identity.
    pub id: ObjectId,
    /// Its oldest change, with states.
    pub oldest: Option<Found>,
    /// Its newest change, with states.
    pub newest: Option<Found>,
    /// Its state, if it exists.
    pub current: Option<State>,
}

impl History {
    /// Visits the objects of one namespace, or all, for which `is_wanted` holds.
    pub fn visit_known(
        &self,
        namespace: Option<&str>,
        is_wanted: &dyn Fn(&ObjectId) -> bool,
        visit: &mut dyn FnMut(Known),
    ) -> Result<(), Error> {
        let snapshot = self.db.snapshot();
        let mut cursor = snapshot.raw_iterator_opt(total_order());
        cursor.seek(keys::OBJECTS);
        while let Some(key) = cursor.key().filter(|key| key.starts_with(keys::OBJECTS)) {
            let (id, first) = ObjectId::from_key(key)?;
            if let Some(wanted) = namespace.filter(|wanted| *wanted != id.namespace) {
                cursor.seek(if id.namespace.as_str() < wanted {
                    keys::objects(&[&id.resource, wanted])
                } else {
                    [keys::objects(&[&id.resource]), vec![0xff]].concat()
                });
                continue;
            }
            let end = id.end();
            if is_wanted(&id) {
                let query = Query { object: Some(id.clone()), ..Query::default() };
                let last = previous(&mut cursor, &query, &id.namespace, &id.head())?;
                let [oldest, newest] = [first, last.map(|(at, ..)| at)].map(|at| {
                    at.map(|at| self.read(&mut cursor, id.clone(), at, true)).transpose()
                });
                cursor.seek(id.head());
                let current = self.state_before(&id, &mut cursor)?.0;
                visit(Known { id, oldest: oldest?, newest: newest?, current });
            }
            cursor.seek(end);
        }
        Ok(cursor.status()?)
    }
}

//! The current FlowSchemas and priority levels.
//!
//! A level keeps its requests when its object changes. The mandatory schemas and levels apply even
//! while their objects are missing.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use kijabi_kinds::kinds::flowcontrol::defaults::{self, CATCH_ALL};
use parking_lot::{Mutex, RwLock};
use serde_json::Value;

use super::level::Level;
use super::metrics;
use super::queues::Queuing;
use super::schema::Schema;
use super::share::{self, Bounds, LevelInput, Shares};
use crate::backend::cache::View;
use crate::base::request::RequestInfo;
use crate::base::user::User;

/// The part of a level's seats that one request may take.
const WIDTH_PART: f64 = 0.15;

static MANDATORY_LEVELS: LazyLock<Vec<Value>> = LazyLock::new(defaults::mandatory_levels);
static MANDATORY_SCHEMAS: LazyLock<Vec<Value>> = LazyLock::new(defaults::mandatory_schemas);

#[derive(Debug)]
pub(crate) struct Table {
    seats: usize,
    objects: Mutex<Objects>,
    now: RwLock<Arc<State>>,
}

/// The relevant fields of the objects, by name.
#[derive(Debug, Default)]
struct Objects {
    schemas: BTreeMap<String, Value>,
    levels: BTreeMap<String, Value>,
}

#[derive(Debug, Default)]
struct State {
    /// By precedence, then by name.
    schemas: Vec<Arc<Schema>>,
    levels: BTreeMap<String, Arc<Entry>>,
}

/// A priority level and its configuration.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) level: Arc<Level>,
    /// Seats that one request may take.
    pub(super) width_max: usize,
    is_exempt: bool,
    bounds: Bounds,
}

/// A request's FlowSchema, priority level and flow.
#[derive(Debug)]
pub(super) struct Classification {
    pub(super) schema: Arc<Schema>,
    pub(super) level: Arc<Entry>,
    pub(super) flow: u64,
}

/// The view of either FlowSchemas or PriorityLevelConfigurations.
#[derive(Debug)]
struct Source {
    table: Arc<Table>,
    has_levels: bool,
}

impl Table {
    /// `seats` is the server's concurrency limit.
    pub(crate) fn new(seats: usize) -> Arc<Self> {
        let (objects, now) = (Mutex::default(), RwLock::default());
        let table = Self { seats, objects, now };
        table.rebuild(&table.objects.lock());
        Arc::new(table)
    }

    /// Views of both kinds, by group and plural.
    pub(crate) fn views(self: &Arc<Self>) -> [(&'static str, &'static str, Arc<dyn View>); 2] {
        let view = |has_levels| Arc::new(Source { table: self.clone(), has_levels });
        [(super::GROUP, super::SCHEMAS, view(false)), (super::GROUP, super::LEVELS, view(true))]
    }

    /// The schema and level of a request.
    pub(super) fn classification(&self, info: &RequestInfo, user: &User) -> Classification {
        let now = self.now.read().clone();
        let found = now.schemas.iter().find(|schema| schema.matches(info, user));
        // The catch-all schema matches by group, but a user may be in none.
        let catch_all = || now.schemas.iter().find(|schema| schema.name == CATCH_ALL);
        let schema = found.or_else(catch_all).expect("there is always a catch-all schema").clone();
        let level = now.levels.get(&schema.level).expect("schemas without a level are left out");
        let flow = schema.flow(info, user);
        Classification { level: level.clone(), flow, schema }
    }

    fn rebuild(&self, objects: &Objects) {
        let before = self.now.read().clone();
        let levels = with(&objects.levels, &MANDATORY_LEVELS);
        let shares: Vec<Shares> = levels.iter().copied().map(shares).collect();
        let entries = levels.iter().zip(share::bounds(&shares, self.seats));
        let levels: BTreeMap<String, Arc<Entry>> = entries
            .map(|(object, bounds)| {
                let entry = Entry::of(object, bounds, &before);
                (entry.name.clone(), Arc::new(entry))
            })
            .collect();
        let schemas = with(&objects.schemas, &MANDATORY_SCHEMAS);
        let schemas = schemas.into_iter().map(Schema::of).map(Arc::new);
        let mut schemas: Vec<_> =
            schemas.filter(|schema| levels.contains_key(&schema.level)).collect();
        schemas.sort_by(|a, b| (a.precedence, &a.name).cmp(&(b.precedence, &b.name)));
        *self.now.write() = Arc::new(State { schemas, levels });
        self.divide();
    }

    /// Recomputes the concurrency limits from the demand since the last call.
    pub(super) fn divide(&self) {
        let now = self.now.read().clone();
        let inputs: Vec<LevelInput> = now
            .levels
            .values()
            .map(|entry| LevelInput {
                is_exempt: entry.is_exempt,
                bounds: entry.bounds,
                wanted: entry.level.take_demand(),
            })
            .collect();
        for (entry, seats) in now.levels.values().zip(share::divide(&inputs)) {
            entry.level.resize(seats);
        }
        let levels = now.levels.values();
        metrics::show(
            levels.map(|one| (one.name.as_str(), one.bounds.nominal, one.level.metrics())),
        );
    }
}

/// The objects, and the mandatory ones that they lack.
fn with<'a>(all: &'a BTreeMap<String, Value>, mandatory: &'a [Value]) -> Vec<&'a Value> {
    let is_lacking =
        |one: &&Value| one["metadata"]["name"].as_str().is_some_and(|name| !all.contains_key(name));
    all.values().chain(mandatory.iter().filter(is_lacking)).collect()
}

fn shares(object: &Value) -> Shares {
    let spec = &object["spec"];
    let own = if spec["type"] == "Exempt" { &spec["exempt"] } else { &spec["limited"] };
    let number = |field: &str| own[field].as_u64().and_then(|number| u32::try_from(number).ok());
    Shares {
        nominal: number("nominalConcurrencyShares").unwrap_or(0),
        lendable_percent: number("lendablePercent").unwrap_or(0).min(100),
        borrowing_percent: number("borrowingLimitPercent"),
    }
}

impl Entry {
    fn of(object: &Value, bounds: Bounds, before: &State) -> Self {
        let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default().to_owned();
        let (name, spec) = (text("name"), &object["spec"]);
        let queuing = &spec["limited"]["limitResponse"]["queuing"];
        let number = |field: &str| queuing[field].as_u64().unwrap_or(0);
        let small = |field: &str| u32::try_from(number(field)).unwrap_or(u32::MAX);
        let queuing = Queuing {
            queues: small("queues"),
            hand: small("handSize").max(1),
            length_max: usize::try_from(number("queueLengthLimit")).unwrap_or(usize::MAX),
        };
        let is_exempt = spec["type"] == "Exempt";
        let known = before.levels.get(&name).map(|entry| entry.level.clone());
        let level = known.unwrap_or_else(Level::new);
        level.configure(is_exempt, queuing);
        let part = (bounds.nominal as f64 * WIDTH_PART).ceil() as usize;
        let width_max = match queuing.queues {
            0 => usize::MAX,
            _ => part.min(bounds.nominal / queuing.hand as usize).max(1),
        };
        Self { uid: text("uid"), level, width_max, is_exempt, bounds, name }
    }
}

impl View for Source {
    fn replace(&self, objects: &[(&str, Value)]) {
        let fresh = objects.iter().map(|(name, object)| ((*name).to_owned(), relevant(object)));
        let fresh = fresh.collect();
        let mut all = self.table.objects.lock();
        *self.kind(&mut all) = fresh;
        self.table.rebuild(&all);
    }

    fn change(&self, index: &str, object: Option<&Value>) {
        let mut all = self.table.objects.lock();
        let own = self.kind(&mut all);
        let before = match object.map(relevant) {
            Some(object) if own.get(index) == Some(&object) => return,
            Some(object) => own.insert(index.to_owned(), object),
            None => own.remove(index),
        };
        drop(before);
        self.table.rebuild(&all);
    }
}

impl Source {
    fn kind<'a>(&self, all: &'a mut Objects) -> &'a mut BTreeMap<String, Value> {
        if self.has_levels { &mut all.levels } else { &mut all.schemas }
    }
}

/// Drops the status and most metadata, so that their changes cause no rebuild.
fn relevant(object: &Value) -> Value {
    let metadata = &object["metadata"];
    serde_json::json!({"metadata": {"name": metadata["name"], "uid": metadata["uid"]},
        "spec": object["spec"]})
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::Method;
    use serde_json::json;

    use super::*;

    fn classification(table: &Table, user: &str) -> Classification {
        let info = RequestInfo::parse(&Method::GET, "/api/v1/pods", None).unwrap();
        let groups = vec!["system:authenticated".to_owned()];
        table.classification(&info, &User { name: user.into(), groups, ..User::default() })
    }

    #[tokio::test]
    async fn flow_schemas_and_priority_levels_change_classification() {
        let table = Table::new(600);
        let [(.., schemas), (.., levels)] = table.views();
        assert_eq!(classification(&table, "ada").level.name, "catch-all");
        let own = json!({"metadata": {"name": "own", "uid": "1"}, "spec": {"type": "Limited",
            "limited": {"nominalConcurrencyShares": 5, "limitResponse": {"type": "Reject"}}}});
        let schema = |level: &str| {
            json!({"metadata": {"name": "ada", "uid": "2"}, "spec": {"matchingPrecedence": 7,
                "priorityLevelConfiguration": {"name": level}, "rules": [{
                    "subjects": [{"kind": "User", "user": {"name": "ada"}}],
                    "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"],
                        "clusterScope": true}]}]}})
        };
        schemas.change("ada", Some(&schema("own")));
        assert_eq!(
            classification(&table, "ada").level.name,
            "catch-all",
            "there is no such level yet"
        );
        levels.change("own", Some(&own));
        let of_ada = classification(&table, "ada");
        assert_eq!((of_ada.schema.uid.as_str(), of_ada.level.uid.as_str()), ("2", "1"));
        assert_eq!(classification(&table, "bob").schema.name, "catch-all");
        assert_eq!(of_ada.level.bounds.nominal, 300);
        // A request keeps its seats when its level changes.
        let seat = of_ada.level.level.enter(0, 1, Duration::ZERO).await.unwrap();
        levels.change(
            "own",
            Some(&{
                let mut own = own.clone();
                own["spec"]["limited"]["nominalConcurrencyShares"] = 45.into();
                own
            }),
        );
        let of_ada = classification(&table, "ada");
        assert_eq!((of_ada.level.bounds.nominal, of_ada.level.level.metrics().1), (540, 1));
        drop(seat);
        levels.replace(&[]);
        assert_eq!(classification(&table, "ada").level.name, "catch-all");
    }
}

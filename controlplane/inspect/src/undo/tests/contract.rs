//! Runs the whole command on generated object graphs, accidents and timings.
//!
//! `KIJABI_UNDO_SEEDS=100..200` chooses other seeds.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use clap::Parser as _;
use kijabi_model::look::Look as _;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::model::{Author, CLAIM, DEFINITION, Model, SLOW, STUCK, Step, owners};
use super::server::{KINDS, Server, session};
use crate::cli::{Command, PlugIn};
use crate::objects::{controller, is_terminating, meta};
use crate::undo::report::Report;

const STORES: &str = "stores.example.com";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Accident {
    Deletion,
    ForegroundDeletion,
    Orphaning,
    SeveralDeletions,
    Namespace,
    Definition,
    Edit,
    Upgrade,
    Replacement,
}

fn object(kind: &str, name: &str, spec: Value) -> Value {
    let (_, group, is_namespaced) = KINDS.iter().find(|it| it.0 == kind).unwrap();
    let mut metadata = json!({"name": name, "managedFields": [{"manager": "ci"}]});
    if *is_namespaced {
        metadata["namespace"] = "shop".into();
    }
    let version = format!("{group}/v1");
    json!({"apiVersion": version.trim_start_matches('/'), "kind": kind, "metadata": metadata, "spec": spec})
}

/// Undo leaves such an object to its controller, which the model lacks.
fn is_reproducible(object: &Value) -> bool {
    object["kind"] == "Deployment" && controller(object).is_some()
}

/// A cluster, and its namespaced objects, owners first.
fn generate(seed: u64, root: &str) -> (Model, Vec<Value>) {
    let mut chance = SmallRng::seed_from_u64(seed);
    let (objects, log, now, accident) = Default::default();
    let mut model = Model { objects, log, now, accident, chance: chance.clone() };
    let mut create = |object: Value| {
        model.apply(Author::Cluster, Step::Put(object.clone()));
        model.settle();
        model.objects[meta(&object, "name")].clone()
    };
    let definition = json!({
        "group": "example.com", "scope": "Namespaced", "names": {"kind": "Store", "plural": "stores"},
        "versions": [{"name": "v1", "storage": true}],
    });
    create(object(DEFINITION, STORES, definition));
    create(object("Namespace", "shop", Value::Null));
    let mut all: Vec<Value> = Vec::new();
    for index in 0..chance.random_range(3..8) {
        let kind = if index == 0 { root } else { KINDS[chance.random_range(0..6)].0 };
        let name = format!("o{index}");
        let mut new = object(kind, &name, json!({"value": index}));
        let count = [0, 1, 1, 1, 1, 2][chance.random_range(0..6)];
        let references = all.sample(&mut chance, count).map(|it| {
            let controls = count == 1 && kind != "Store" && !is_reproducible(it) && chance.random();
            json!({
                "apiVersion": it["apiVersion"], "kind": it["kind"], "name": meta(it, "name"),
                "uid": meta(it, "uid"), "controller": controls,
            })
        });
        new["metadata"]["ownerReferences"] = references.collect();
        if kind == "Store" && chance.random() {
            new["metadata"]["finalizers"] =
                json!([if owners(&new).is_empty() && chance.random_bool(0.7) {
                    STUCK
                } else {
                    SLOW
                }]);
        } else if kind == CLAIM {
            let spec = json!({"persistentVolumeReclaimPolicy": "Retain", "claimRef": {"namespace": "shop", "name": name}});
            create(object("PersistentVolume", &format!("v{index}"), spec));
            new["spec"]["volumeName"] = format!("v{index}").into();
        }
        all.push(create(new));
    }
    (model, all)
}

/// The accident's writes, and the object by which it can be undone, too.
fn steps(
    accident: Accident,
    mut all: Vec<Value>,
    chance: &mut SmallRng,
) -> (Vec<Step>, &'static str) {
    let delete = |name: &str, policy| Step::Delete(name.into(), policy);
    let edit = |object: &Value, field: &str| {
        let mut object = object.clone();
        object["spec"][field] = "bad".into();
        Step::Put(object)
    };
    let root = all[0].clone();
    all.shuffle(chance);
    match accident {
        Accident::Deletion => (vec![delete("o0", None)], "store/o0"),
        Accident::ForegroundDeletion => {
            (vec![delete("o0", Some("foregroundDeletion"))], "store/o0")
        }
        Accident::Orphaning => (vec![delete("o0", Some("orphan"))], "store/o0"),
        Accident::SeveralDeletions => {
            (all[..3].iter().map(|it| delete(meta(it, "name"), None)).collect(), "")
        }
        Accident::Namespace => (vec![delete("shop", None)], "namespace/shop"),
        Accident::Definition => {
            (vec![delete(STORES, None)], "customresourcedefinition/stores.example.com")
        }
        Accident::Edit => (vec![edit(&root, "value")], "store/o0"),
        Accident::Upgrade => {
            let new = Step::Put(object("ConfigMap", "new", Value::Null));
            (vec![edit(&all[0], "value"), new, delete(meta(&all[1], "name"), None)], "")
        }
        Accident::Replacement => (vec![delete("o0", None), edit(&root, "selector")], ""),
    }
}

/// What must be as before. Owner references that the garbage collector removed do not come back.
fn state(model: &Model, start: &Model, accident: Accident) -> BTreeMap<String, Value> {
    let describe = |(name, it): (&String, &Value)| {
        let first = start.objects.get(name).unwrap_or(it);
        let keeps_owner = accident != Accident::Orphaning
            && matches!(owners(first), [one] if !is_reproducible(&start.objects[one.text("name")]));
        let owners: Vec<_> = owners(it).iter().map(|it| [&it["name"], &it["controller"]]).collect();
        let metadata = ["finalizers", "deletionTimestamp", "annotations", "managedFields"]
            .map(|field| &it["metadata"][field]);
        (!is_reproducible(first) && it["kind"] != "PersistentVolume").then(|| {
            (
                name.clone(),
                json!([it["spec"], it["status"], metadata, keeps_owner.then_some(owners)]),
            )
        })
    };
    model.objects.iter().filter_map(describe).collect()
}

/// Runs the command; whether it reached its end, which must be a success.
async fn undo(
    model: &mut Model,
    object: &str,
    pace: f64,
    writes_left: usize,
) -> anyhow::Result<bool> {
    let line = format!("kubectl undo -y -o json {object}");
    let Command::Undo(args) = PlugIn::parse_from(line.split_whitespace()).command else {
        unreachable!()
    };
    let last_request = tokio::time::Instant::now();
    let server =
        Arc::new(Mutex::new(Server { model: model.clone(), pace, writes_left, last_request }));
    let session = session(server.clone());
    let mut report = Report::new(&args, &session);
    let outcome = Box::pin(crate::undo::undo(&session, &args, &mut report)).await;
    let server = server.lock();
    model.clone_from(&server.model);
    if server.writes_left == 0 {
        return Ok(false);
    }
    outcome?;
    ensure!(report.unresolved.is_empty(), "incomplete: {:?}", report.unresolved);
    Ok(true)
}

/// Runs an undo that is interrupted after a number of writes. Returns whether it finished before that.
async fn trial(
    model: &mut Model,
    accident: Accident,
    object: &str,
    cut: usize,
) -> anyhow::Result<bool> {
    let (start, mut untouched) = (model.clone(), model.clone());
    untouched.settle();
    let pace = [0.0, 0.02, 0.1, 0.5][model.chance.random_range(0..4)];
    model.go_on();
    if model.chance.random_bool(0.3) {
        model.settle();
    }
    let is_whole = undo(model, object, pace, cut).await.context("the first run")?;
    if !is_whole {
        if model.chance.random() {
            model.settle();
        }
        undo(model, object, pace, usize::MAX).await.context("the run after the cut")?;
    }
    model.settle();
    let (before, after) = (state(&start, &start, accident), state(model, &start, accident));
    for name in before.keys().chain(after.keys()) {
        let (before, after) = (json!(before.get(name)), json!(after.get(name)));
        ensure!(before == after, "{name} was {before}, and is {after}");
    }
    for (name, old) in &start.objects {
        let is_in = |model: &Model| {
            model
                .objects
                .get(name)
                .is_some_and(|it| meta(it, "uid") == meta(old, "uid") && !is_terminating(it))
        };
        ensure!(!is_in(&untouched) || is_in(model), "{name} would have survived without the undo");
    }
    ensure!(
        undo(model, object, pace, 1).await.context("the last run")?,
        "a further run wrote again"
    );
    Ok(is_whole)
}

fn story(model: &Model) -> String {
    let lines = model.log.iter().map(|it| {
        let (object, author) = (it.object(), ["cluster", "person", "undo"][it.author as usize]);
        let owners: Vec<_> =
            owners(object).iter().map(|it| (it.text("name"), it.flag("controller"))).collect();
        let end = if it.after.is_null() {
            "gone".into()
        } else {
            object["metadata"]["finalizers"].to_string()
        };
        format!(
            "{author}: {} {} {} {owners:?} {end}",
            it.verb,
            object.text("kind"),
            meta(object, "name")
        )
    });
    lines.collect::<Vec<_>>().join("\n")
}

#[tokio::test(start_paused = true)]
async fn an_undo_that_is_early_cut_off_or_repeated_ends_in_the_same_state() {
    let accidents = [
        Accident::Deletion,
        Accident::ForegroundDeletion,
        Accident::Orphaning,
        Accident::SeveralDeletions,
        Accident::Namespace,
        Accident::Definition,
        Accident::Edit,
        Accident::Upgrade,
        Accident::Replacement,
    ];
    let seeds = std::env::var("KIJABI_UNDO_SEEDS").unwrap_or("0..18".into());
    let (first, end) = seeds.split_once("..").unwrap();
    let (mut failures, mut trials) = (Vec::new(), 0);
    for seed in first.parse::<u64>().unwrap()..end.parse().unwrap() {
        let accident = accidents[seed as usize % accidents.len()];
        let (mut start, all) =
            generate(seed, if accident == Accident::Replacement { "Deployment" } else { "Store" });
        let (steps, object) = steps(accident, all, &mut start.chance);
        start.accident = steps.into();
        for cut in 1.. {
            let mut model =
                Model { chance: SmallRng::from_rng(&mut start.chance), ..start.clone() };
            // A definition is in no namespace, and only an action is followed while it goes on.
            let rewinds = accident != Accident::Definition && start.accident.len() == 1;
            let rewind = format!("-n shop --to {}", start.now);
            let object =
                ["", object, &rewind][model.chance.random_range(0..2 + usize::from(rewinds))];
            trials += 1;
            match trial(&mut model, accident, object, cut).await {
                Ok(false) => continue,
                Ok(true) => {}
                Err(error) => failures.push(format!(
                    "seed {seed}, {accident:?} {object}, cut {cut}: {error:#}\n{}",
                    story(&model)
                )),
            }
            break;
        }
    }
    println!("{trials} trials");
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

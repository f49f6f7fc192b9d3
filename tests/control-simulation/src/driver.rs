//! A CSI driver, and the report of mounts that simulated nodes lack.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use crate::api::Api;
use crate::cluster::Cluster;
use crate::object::{Object, items, status_name};
use crate::state::Objects;

pub(crate) async fn run(cluster: Arc<Cluster>, api: Api) {
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let due = statuses(&cluster.world.lock().objects);
        for (object, status) in due {
            let patch = json!({"metadata": {"resourceVersion": object.revision.to_string()}, "status": status});
            api.attempt("PATCH", &format!("{}/status", object.path()), &patch).await;
        }
    }
}

fn statuses(objects: &Objects) -> Vec<(Arc<Object>, Value)> {
    let new = objects.of("VolumeAttachment").filter(|it| it["status"]["attached"] != true);
    let mut due: Vec<_> = new.map(|it| (it.clone(), json!({"attached": true}))).collect();
    for node in objects.of("Node") {
        let used: Vec<_> =
            objects.volumes_on(&node.name).iter().map(|it| status_name(it)).collect();
        if items(&node["status"]["volumesInUse"]) != used {
            due.push((node.clone(), json!({"volumesInUse": used})));
        }
    }
    due
}

//! An operator written with crate `kube`, over a custom resource with CEL rules.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::ConfigMap;
use kijabi_harness::poll;
use kijabi_harness::process::{self, Program};
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::runtime::controller::{Action, Controller};
use kube::runtime::finalizer::{Error, Event, finalizer};
use kube::runtime::watcher;
use kube::{Client, Resource as _, ResourceExt as _};
use serde_json::json;

const DEFINITION: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: pools.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: pools, kind: Pool}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          status: {type: object, properties: {observedGeneration: {type: integer}}}
          spec:
            type: object
            properties: {size: {type: integer}, limit: {type: integer, default: 5}}
            x-kubernetes-validations:
            - {rule: self.size <= self.limit, message: size is above the limit}
            - {rule: self.size >= oldSelf.size, message: a pool cannot shrink}
";
const POOL: &str = "apiVersion: example.com/v1\nkind: Pool\nmetadata: {name: p}\nspec: {size: 2}";

struct Operator {
    resource: ApiResource,
    pools: Api<DynamicObject>,
    maps: Api<ConfigMap>,
}

impl Operator {
    /// Keeps a ConfigMap with the pool's size, and reports the generation it acted on.
    async fn handle(&self, event: Event<DynamicObject>) -> kube::Result<Action> {
        if let Event::Apply(pool) = event {
            let (name, params) = (pool.name_any(), PatchParams::apply("pools"));
            let map = json!({"apiVersion": "v1", "kind": "ConfigMap",
                "metadata": {"name": name, "ownerReferences": [pool.controller_owner_ref(&self.resource)]},
                "data": {"size": pool.data["spec"]["size"].to_string()}});
            self.maps.patch(&name, &params, &Patch::Apply(map)).await?;
            let status = json!({"apiVersion": "example.com/v1", "kind": "Pool",
                "status": {"observedGeneration": pool.metadata.generation}});
            self.pools.patch_status(&name, &params, &Patch::Apply(status)).await?;
        }
        Ok(Action::await_change())
    }
}

async fn reconcile(
    pool: Arc<DynamicObject>,
    operator: Arc<Operator>,
) -> Result<Action, Error<kube::Error>> {
    finalizer(&operator.pools, "example.com/pool", pool, |event| operator.handle(event)).await
}

async fn operate(kubeconfig: Kubeconfig) {
    let config =
        kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await;
    let client = Client::try_from(config.expect("a usable kubeconfig")).expect("a client");
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("example.com", "v1", "Pool"));
    let pools = Api::default_namespaced_with(client.clone(), &resource);
    let maps = Api::default_namespaced(client);
    let operator =
        Operator { resource: resource.clone(), pools: pools.clone(), maps: maps.clone() };
    Controller::new_with(pools, watcher::Config::default().streaming_lists(), resource)
        .owns(maps, watcher::Config::default())
        .run(reconcile, |_, _, _| Action::requeue(Duration::from_secs(1)), Arc::new(operator))
        .for_each(|_| async {})
        .await;
}

#[test]
#[ignore = "needs kubectl"]
fn an_operator_reconciles_what_the_rules_admit() {
    let (home, limit) = (tempfile::tempdir().unwrap(), Duration::from_secs(120));
    let (home, kubeconfig) = (home.path(), home.path().join("config"));
    let mut command = Command::new(process::kijabi());
    let cluster =
        Program::start(command.arg("test-cluster").env("TMPDIR", home), &home.join("log"));
    let printed = poll::blocking("the kubeconfig", limit, || {
        let output = cluster.output();
        let line =
            output.split_inclusive('\n').find(|it| it.starts_with('{') && it.ends_with('\n'));
        line.map(str::to_owned).ok_or(output)
    });
    std::fs::write(&kubeconfig, printed).unwrap();
    let kubectl_says = |arguments: &str, text: &str| {
        let mut kubectl = Command::new("kubectl");
        kubectl.args(arguments.split(' ')).current_dir(home);
        poll::blocking(arguments, limit, || {
            let output = process::run(kubectl.env("HOME", home).env("KUBECONFIG", &kubeconfig));
            let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            if said.contains(text) { Ok(()) } else { Err(said) }
        });
    };
    for manifest in [DEFINITION, POOL] {
        std::fs::write(home.join("manifest.yaml"), manifest).unwrap();
        kubectl_says("apply -f manifest.yaml", " created");
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.spawn(operate(Kubeconfig::read_from(&kubeconfig).unwrap()));
    kubectl_says("get configmap p -o yaml", r#"size: "2""#);
    for (size, text) in
        [(6, "size is above the limit"), (1, "a pool cannot shrink"), (4, "patched")]
    {
        kubectl_says(
            &format!("patch pool p --type=merge -p {}", json!({"spec": {"size": size}})),
            text,
        );
    }
    kubectl_says("get pool p -o yaml", "observedGeneration: 2");
    kubectl_says("delete configmap p", "deleted");
    kubectl_says("get configmap p -o yaml", r#"size: "4""#);
    kubectl_says("get pool p -o jsonpath={.metadata.finalizers}", "example.com/pool");
    kubectl_says("delete pool p --wait=false", "deleted");
    kubectl_says("get pool p", "NotFound");
    kubectl_says("get configmap p", "NotFound");
}

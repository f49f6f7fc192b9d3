//! Requests to a real kube-apiserver, each of which reaches the store. The API server takes most
//! of the machine, so the store's CPU time says more than the rate.

use std::cell::{Cell, RefCell};
use std::path::Path;

use anyhow::ensure;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::ConfigMap;
use kijabi_store_bench::load::scenario::{Measured, Target, Verb, value};
use kube::api::{DeleteParams, PostParams};
use kube::config::Kubeconfig;
use kube::{Api, ResourceExt as _};

const CLIENTS: usize = 32;

pub(crate) async fn config_maps(target: &Target, kubeconfig: &Path, verb: Verb) -> Measured {
    let kubeconfig = Kubeconfig::read_from(kubeconfig)?;
    let client = kijabi_client::direct_config(kubeconfig).await?.try_into()?;
    let (api, params) =
        (Api::<ConfigMap>::namespaced(client, "kube-system"), PostParams::default());
    let serial = Cell::new(0);
    let next_data = || {
        let bytes = value(serial.replace(serial.get() + 1), 2_048);
        Some([("data".to_owned(), ByteString(bytes.into()))].into())
    };
    let create = async || {
        let mut object = ConfigMap { binary_data: next_data(), ..Default::default() };
        object.metadata.generate_name = Some("bench-".into());
        let created = api.create(&params, &object).await?;
        ensure!(created.binary_data == object.binary_data, "a new object has other data");
        Ok(RefCell::new(created))
    };
    let objects = futures::future::try_join_all((0..CLIENTS).map(|_| create())).await?;
    let measured = target.closed_loop(CLIENTS, async |client, _| {
        let mut object = objects[client].borrow().clone();
        let name = object.name_any();
        match verb {
            Verb::CreateAndDelete => {
                let name = create().await?.into_inner().name_any();
                api.delete(&name, &DeleteParams::default()).await?;
            }
            Verb::Update => {
                object.binary_data = next_data();
                let stored = api.replace(&name, &params, &object).await?;
                ensure!(stored.binary_data == object.binary_data, "{name} was not updated");
                objects[client].replace(stored);
            }
            Verb::Get => ensure!(api.get(&name).await? == object, "{name} has changed"),
        }
        Ok(())
    });
    measured.await
}

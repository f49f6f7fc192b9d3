//! The pod-resources API (KEP-606), by which exporters of metrics learn which container has which device.

use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod};
use kijabi_client::Key;
use kijabi_common::tasks::Shutdown;
use prost::Message;
use tonic::Status;

use super::{Devices, allocate, grpc};
use crate::pod_spec::{app_containers, init_containers, is_sidecar};
use crate::pod_state::has_ended;
use crate::proto::pod_resources::{
    Allocatable, Assigned, ContainerResources, PodName, PodResources, Pods,
};
use crate::volume::Volumes;

pub(crate) struct Lister {
    pub(crate) devices: Arc<Devices>,
    pub(crate) volumes: Volumes,
    pub(crate) pods: Box<dyn Fn() -> Vec<Arc<Pod>> + Send + Sync>,
}

impl Lister {
    /// Serves `kubelet.sock` in `directory` until dropped.
    pub(crate) async fn run(self, directory: &Path, shutdown: Shutdown) {
        let methods: grpc::Methods =
            Arc::new(move |method, request| self.answer(method, request).map(grpc::one));
        let listen = || async {
            grpc::accept(super::bind(directory, "kubelet.sock").await?, &methods, &shutdown).await
        };
        super::keep_listening("pod resources", listen).await;
    }

    fn answer(&self, method: &str, request: &[u8]) -> Result<Vec<u8>, Status> {
        let mut pods = (self.pods)().into_iter().filter(|pod| !has_ended(pod));
        match method {
            "/v1.PodResourcesLister/List" | "/v1alpha1.PodResourcesLister/List" => {
                let all = pods.map(|pod| self.of_pod(&pod)).collect::<Result<_, _>>()?;
                Ok(Pods { all }.encode_to_vec())
            }
            "/v1.PodResourcesLister/Get" => {
                let PodName { name, namespace } =
                    PodName::decode(request).map_err(super::malformed)?;
                let missing =
                    || Status::unknown(format!("pod {name} in namespace {namespace} not found"));
                let pod = pods.find(|pod| Key::of(&**pod) == Key::new(&namespace, &name));
                // On the wire a list of one is the same as a single message.
                Ok(Pods { all: vec![self.of_pod(&*pod.ok_or_else(missing)?)?] }.encode_to_vec())
            }
            "/v1.PodResourcesLister/GetAllocatableResources" => {
                let mut devices = Vec::new();
                for (name, resource) in &*self.devices.resources.lock() {
                    let healthy = resource.health.iter().filter(|(_, is_healthy)| **is_healthy);
                    devices.extend(
                        healthy.map(|(id, _)| Assigned {
                            resource: name.clone(),
                            ids: vec![id.clone()],
                        }),
                    );
                }
                Ok(Allocatable { devices }.encode_to_vec())
            }
            _ => Err(Status::unimplemented(format!("unknown method {method}"))),
        }
    }

    fn of_pod(&self, pod: &Pod) -> std::io::Result<PodResources> {
        let checkpoint = allocate::load(
            &self.volumes.pod_folder(pod.metadata.uid.as_deref().unwrap_or_default()),
        )?;
        let of_container = |container: &Container| {
            let own = checkpoint.assignments.iter().filter(|it| it.container == container.name);
            let devices =
                own.map(|it| Assigned { resource: it.resource.clone(), ids: it.ids.clone() });
            ContainerResources { name: container.name.clone(), devices: devices.collect() }
        };
        let running =
            init_containers(pod).iter().filter(|it| is_sidecar(it)).chain(app_containers(pod));
        let Key { namespace, name } = Key::of(pod);
        Ok(PodResources { name, namespace, containers: running.map(of_container).collect() })
    }
}

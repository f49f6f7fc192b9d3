//! The pods on the built-in network, from the results that containerd's CNI library keeps on disk.
//!
//! These files exist from the set-up of a sandbox to its tear-down, whether or not the agent or the
//! API server run, so they are what host ports and bridge ports are restored from.

use std::path::PathBuf;

use serde::Deserialize;
use serde_json::Value;

use crate::Names;

const RESULTS: &str = "/var/lib/cni/results";

/// One sandbox.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Attachment {
    #[serde(skip)]
    pub(crate) file: PathBuf,
    pub(crate) container_id: String,
    pub(crate) if_name: String,
    pub(crate) network_name: String,
    pub(crate) capability_args: Value,
    /// What the bridge plugin has returned.
    pub(crate) result: Value,
}

pub(crate) fn read(names: &Names) -> Vec<Attachment> {
    let prefix = format!("{}-", names.cni_network());
    let entries = std::fs::read_dir(RESULTS).into_iter().flatten().flatten();
    let own = entries.filter(|it| it.file_name().to_string_lossy().starts_with(&prefix));
    own.filter_map(|entry| {
        let read: Attachment = serde_json::from_slice(&std::fs::read(entry.path()).ok()?).ok()?;
        Some(Attachment { file: entry.path(), ..read })
    })
    .collect()
}

impl Attachment {
    /// The values of a field of the interfaces: the bridge, the node's end of the veth, the pod's end.
    pub(crate) fn interfaces<'a>(&'a self, field: &'a str) -> impl Iterator<Item = &'a str> {
        let all = self.result["interfaces"].as_array().into_iter().flatten();
        all.filter_map(move |it| it[field].as_str())
    }

    /// The pod's port on the bridge.
    pub(crate) fn veth(&self) -> Option<&str> {
        self.interfaces("name").find(|name| name.starts_with("veth"))
    }

    pub(crate) fn has_host_ports(&self) -> bool {
        self.capability_args["portMappings"].as_array().is_some_and(|it| !it.is_empty())
    }
}

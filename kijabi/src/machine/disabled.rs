//! The values of `--disable`: built-in parts, by k3s' names, too, and manifests.

use serde::{Deserialize, Serialize};

pub(crate) const HELM: &str = "helm-controller";
const PARTS: [&str; 1] = [HELM];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
#[serde(transparent)]
pub(crate) struct Disabled {
    /// Turn a built-in part off on this machine: helm-controller. Any other name is that of a manifest, whose objects are deleted.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    disable: Vec<String>,
}

impl Disabled {
    pub(crate) fn is_empty(&self) -> bool {
        self.disable.is_empty()
    }

    pub(crate) fn has(&self, part: &str) -> bool {
        self.disable.iter().any(|name| name == part)
    }

    /// A manifest may have the name of the part that it replaces.
    pub(crate) fn manifests(&self) -> Vec<String> {
        self.disable.iter().filter(|name| !PARTS.contains(&name.as_str())).cloned().collect()
    }
}

//! `emptyDir` volumes with the medium `HugePages` or `HugePages-SIZE`.

use std::collections::BTreeSet;
use std::ffi::CString;
use std::path::Path;

use anyhow::{anyhow, bail};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use rustix::mount::MountFlags;

use crate::pod_spec::all_containers;
use crate::quantity::units;

/// Mounts a hugetlbfs at `place` unless one is there. The pod must request pages of that size.
pub(super) fn mount(pod: &Pod, medium: &str, place: &Path) -> anyhow::Result<()> {
    if super::is_mounted(place)? {
        return Ok(());
    }
    let bytes = |text: &str| units(&Quantity(text.to_owned()));
    let named = medium.strip_prefix("HugePages-").map(bytes);
    let of_containers = all_containers(pod).filter_map(|it| it.resources.as_ref());
    let sizes: BTreeSet<i64> = of_containers
        .chain(pod.spec.as_ref().and_then(|it| it.resources.as_ref()))
        .flat_map(|it| it.limits.iter().flatten())
        .filter_map(|(name, _)| bytes(name.strip_prefix("hugepages-")?))
        .filter(|size| named.is_none_or(|named| named == Some(*size)))
        .collect();
    let (Some(size), 1) = (sizes.first(), sizes.len()) else {
        bail!("medium {medium}: the pod must request huge pages of exactly one matching size");
    };
    let options = CString::new(format!("mode=0777,pagesize={size}"))?;
    std::fs::create_dir_all(place)?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    rustix::mount::mount("nodev", place, "hugetlbfs", flags, options.as_c_str())
        .map_err(|error| anyhow!("mounting a hugetlbfs at {}: {error}", place.display()))
}

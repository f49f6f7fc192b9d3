//! What a cgroup has read from and written to each block device.

use std::collections::BTreeMap;
use std::path::Path;

/// Requests read and written, then bytes read and written.
pub(crate) type Transfers = [u64; 4];

/// Transfers by device number, as in `254:0`.
pub(super) type ByDevice = BTreeMap<String, Transfers>;

/// From `io.stat` of cgroup v2: `254:0 rbytes=1 wbytes=2 rios=3 wios=4 …`.
pub(super) fn from_v2(stat: &str) -> ByDevice {
    let device = |line: &str| {
        let (device, fields) = line.split_once(' ')?;
        let field = |name: &str| {
            let mut pairs = fields.split(' ').filter_map(|pair| pair.split_once('='));
            pairs.find(|pair| pair.0 == name).and_then(|pair| pair.1.parse().ok()).unwrap_or(0)
        };
        Some((device.to_owned(), ["rios", "wios", "rbytes", "wbytes"].map(field)))
    };
    stat.lines().filter_map(device).collect()
}

/// From the two files of cgroup v1, with lines like `254:0 Read 3`.
pub(super) fn from_v1(requests: &str, bytes: &str) -> ByDevice {
    let mut devices = ByDevice::new();
    for (first, text) in [(0, requests), (2, bytes)] {
        for line in text.lines() {
            let (device, index, count) = match line.split(' ').collect::<Vec<_>>()[..] {
                [device, "Read", count] => (device, first, count),
                [device, "Write", count] => (device, first + 1, count),
                _ => continue,
            };
            devices.entry(device.to_owned()).or_default()[index] = count.parse().unwrap_or(0);
        }
    }
    devices
}

/// The device's file, such as `/dev/vda`.
pub(super) fn device_path(number: &str) -> Option<String> {
    let link = std::fs::read_link(Path::new("/sys/dev/block").join(number)).ok()?;
    Some(format!("/dev/{}", link.file_name()?.to_str()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_v1_and_v2_give_the_same_stats() {
        let wanted = ByDevice::from([("254:0".to_owned(), [3, 4, 100, 200])]);
        assert_eq!(from_v2("254:0 rbytes=100 wbytes=200 rios=3 wios=4 dbytes=0 dios=0\n"), wanted);
        let requests = "254:0 Read 3\n254:0 Write 4\n254:0 Sync 7\n254:0 Total 7\nTotal 7\n";
        assert_eq!(from_v1(requests, "254:0 Read 100\n254:0 Write 200\nTotal 300\n"), wanted);
    }
}

//! Formats sizes in bytes.

/// Bytes in decimal units, as in etcd, with one decimal place below ten: `20 kB`, `1.5 GB`.
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let mut unit = 0;
    let mut value = bytes as f64;
    while value >= 1000.0 && unit + 1 < UNITS.len() {
        value /= 1000.0;
        unit += 1;
    }
    let value = (value * 10.0 + 0.5).floor() / 10.0;
    let digits = usize::from(value < 10.0);
    format!("{value:.digits$} {}", UNITS[unit])
}

/// Bytes in the binary units in which Kubernetes gives memory and storage: `1.5 GiB`.
pub fn binary_size(bytes: i64) -> String {
    let units = [(30, "GiB"), (20, "MiB")];
    let (shift, unit) = units.into_iter().find(|it| bytes >> it.0 > 0).unwrap_or((10, "KiB"));
    format!("{:.1} {unit}", bytes as f64 / f64::from(1_u32 << shift))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_etcds() {
        for (bytes, expected) in [
            (0, "0 B"),
            (999, "999 B"),
            (1_500, "1.5 kB"),
            (9_960, "10 kB"),
            (20_480, "20 kB"),
            (1_253_376, "1.3 MB"),
            (82_854_982, "83 MB"),
            (2 << 30, "2.1 GB"),
        ] {
            assert_eq!(size(bytes), expected);
        }
    }
}

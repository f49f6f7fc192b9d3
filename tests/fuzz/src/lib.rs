//! Fuzz targets: each gives bytes to one parser and panics if a property does not hold.
//!
//! `scripts/fuzz.sh` runs them under libFuzzer. `make test` runs each on its seeds, so an input
//! that once failed is kept by adding it to them.

mod expressions;
mod files;
mod objects;
mod store;
mod wire;

/// A parser with its properties.
pub struct Target {
    /// Its name on the command line.
    pub name: &'static str,
    /// Checks one input, and says whether the parser accepted it.
    pub run: fn(&[u8]) -> bool,
    /// The inputs to start from.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// All targets.
pub const TARGETS: &[Target] = &[
    Target { name: "json", run: objects::json, seeds: objects::json_seeds },
    Target { name: "yaml", run: objects::yaml, seeds: objects::yaml_seeds },
    Target { name: "protobuf", run: objects::protobuf, seeds: objects::protobuf_seeds },
    Target { name: "validation", run: objects::validation, seeds: objects::object_seeds },
    Target { name: "patch", run: objects::patch, seeds: objects::patch_seeds },
    Target { name: "selector", run: expressions::selector, seeds: expressions::selector_seeds },
    Target { name: "quantity", run: expressions::quantity, seeds: expressions::quantity_seeds },
    Target { name: "format", run: expressions::format, seeds: expressions::format_seeds },
    Target { name: "cel", run: expressions::cel, seeds: expressions::cel_seeds },
    Target { name: "jsonpath", run: expressions::jsonpath, seeds: expressions::jsonpath_seeds },
    Target { name: "cron", run: expressions::cron, seeds: expressions::cron_seeds },
    Target { name: "request", run: wire::request, seeds: wire::request_seeds },
    Target { name: "spdy", run: wire::spdy, seeds: wire::spdy_seeds },
    Target { name: "token", run: wire::token, seeds: wire::token_seeds },
    Target { name: "csr", run: wire::csr, seeds: wire::csr_seeds },
    Target { name: "log", run: files::log, seeds: files::log_seeds },
    Target { name: "etcd-log", run: files::etcd_log, seeds: files::etcd_log_seeds },
    Target { name: "snapshot", run: files::snapshot, seeds: files::snapshot_seeds },
    Target { name: "bbolt", run: files::bbolt, seeds: files::bbolt_seeds },
    Target { name: "http2", run: kijabi_server::fuzz::frames, seeds: store::frame_seeds },
    Target { name: "gateway", run: kijabi_server::fuzz::gateway, seeds: store::gateway_seeds },
    Target { name: "peer", run: kijabi_server::fuzz::peer, seeds: store::peer_seeds },
];

/// One seed for each line that is not blank.
fn lines(text: &str) -> Vec<Vec<u8>> {
    text.lines().map(str::trim).filter(|line| !line.is_empty()).map(Vec::from).collect()
}

#[cfg(test)]
mod tests {
    use super::TARGETS;

    #[test]
    fn every_target_passes_on_its_seeds_and_on_their_halves() {
        for target in TARGETS {
            let seeds = (target.seeds)();
            let accepted = seeds.iter().filter(|seed| (target.run)(seed)).count();
            // Fuzzing from refused seeds would explore only the refusals.
            assert!(accepted * 2 > seeds.len(), "{}: {accepted} of {}", target.name, seeds.len());
            for seed in &seeds {
                (target.run)(&seed[..seed.len() / 2]);
            }
        }
    }
}

//! The flags of single loads that `compare` and `cluster` take but have no use for.

use clap::Args as _;

use super::{Common, Workload};

/// Those among `arguments`, each with its dashes.
pub(super) fn flags(workload: &Workload, arguments: &[String]) -> Vec<String> {
    let used: &[&str] = match workload {
        Workload::Compare(_) => &[],
        Workload::Cluster(_) => &["warm-up", "server-pid", "json", "quiet"],
        _ => return Vec::new(),
    };
    let shared = Common::augment_args(clap::Command::new("bench"));
    let names = shared.get_arguments().filter_map(clap::Arg::get_long);
    let is_given = |flag: &String| arguments.iter().any(|it| it.split('=').next() == Some(flag));
    names.filter(|it| !used.contains(it)).map(|it| format!("--{it}")).filter(is_given).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::super::Bench;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        bench: Bench,
    }

    #[test]
    fn a_flag_without_effect_is_found_in_any_place_and_with_its_default_value() {
        for (line, unused) in [
            ("bench --clients=100 compare --duration 10s --keys-max=9", "--clients --duration"),
            ("bench cluster --json --rate=5 --nodes=5", "--rate"),
            ("bench put --rate=5", ""),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let workload = Line::parse_from(&words).bench.workload;
            assert_eq!(super::flags(&workload, &words).join(" "), unused);
        }
    }
}

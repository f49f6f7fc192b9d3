//! Each basic has one implementation, and each long-lived task an owner.

use super::sources;

/// The product's files without their comments and tests.
fn product() -> Vec<(String, String)> {
    let is_test = |name: &str| {
        name.starts_with("tests/")
            || ["/tests/", "/tests.rs", "/e2e", "/testing.rs"]
                .iter()
                .any(|part| name.contains(part))
    };
    let code = |text: &str| {
        let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
        lines.collect::<Vec<_>>().join("\n")
    };
    let files = sources().into_iter().filter(|(name, _)| !is_test(name));
    files.map(|(name, text)| (name, code(&text))).collect()
}

/// What a copy would contain, the paths where that may stand, and what to use instead.
const RULES: &[(&[&str], &[&str], &str)] = &[
    (&["\"Ki\" =>"], &["controlplane/model/"], "kijabi_model::quantity"),
    (&["watcher::watcher(", "watch_object(", "default_backoff("], &[], "kijabi_client::watch"),
    (&["from_custom_kubeconfig"], &["controlplane/client/"], "kijabi_client::direct_config"),
    (&["first_timestamp:", "event_time:"], &["controlplane/client/"], "kijabi_client::events"),
    (
        &["pause * 2", "wait * 2", "(retry * 2", "delay * 2", "pause *= 2", "wait *= 2"],
        &["common/base/"],
        "kijabi_common::backoff",
    ),
    (&["remove_dir_all"], &[], "kijabi_files::remove_tree"),
    (
        &["\"/proc/stat", "{pid}/stat", "/statm\"", "/proc/self/stat", "/proc/self/cgroup"],
        &[],
        "procfs",
    ),
    (&["/proc/loadavg", "/proc/vmstat", "/proc/net/tcp", "/proc/net/route"], &[], "procfs"),
    (
        &["read_dir(\"/proc\")"],
        &["controlplane/lifecycle/src/program/previous.rs"],
        "procfs::process",
    ),
    (&["/proc/meminfo"], &["agent/node/src/meminfo.rs"], "procfs, or the agent's Meminfo"),
    (&["/cmdline\""], &["common/files/"], "kijabi_files::arguments_of"),
    // The add-ons and the agent only pass the variable on.
    (
        &["\"NO_PROXY\"", "proxy::matcher"],
        &["common/dial/", "controlplane/addons/src/helm/", "agent/node/src/containerd/config.rs"],
        "kijabi_dial",
    ),
    (&["Message::query()"], &["agent/network/", "benches/"], "hickory_resolver"),
    (&["T%H-%M-%S"], &["common/log-file/"], "kijabi_log_file"),
    (&["rng::unit())"], &["common/base/"], "kijabi_common::backoff::jitter"),
    (&["time::interval("], &["common/base/"], "kijabi_common::clock::every"),
    (
        &[
            "\"ms\" =>",
            "(\"h\", 3_600)",
            "parse::<SignedDuration>",
            "parse::<jiff::SignedDuration>",
        ],
        &["common/duration/", "kijabi/src/cli/mod.rs"],
        "kijabi_duration",
    ),
    // CEL follows the parser of Go, with its messages.
    (&["u32::MAX.checked_sh", "u32::MAX << (32"], &["controlplane/cel/"], "ipnet"),
    (&["\"@midnight\""], &["controlplane/model/src/cron.rs"], "kijabi_model::cron"),
    (
        &["Config::builder(", "builder_with_provider", "ServerCertVerifier for", "ClientTlsConfig"],
        // The store's listeners and peers follow etcd's flags: reloading, CRLs, allowed names.
        &["common/net/", "store/server/src/security/tls/"],
        "kijabi_net::tls",
    ),
    (&["Client::builder(", "HttpConnector::new"], &["common/net/"], "kijabi_net::http"),
    (&["== Method::HEAD"], &["common/net/"], "kijabi_net::head"),
    (&["body::stream("], &["controlplane/apiserver/src/base/streamed.rs"], "streamed::body"),
    (&["AuthClient::new("], &["store/client/"], "kijabi_store_client"),
    (
        &[
            "KvClient::new(",
            "WatchClient::new(",
            "LeaseClient::new(",
            "ClusterClient::new(",
            "MaintenanceClient::new(",
        ],
        &["store/client/", "store/proxy/", "controlplane/apiserver/src/backend/storage/"],
        "kijabi_store_client",
    ),
    (
        &["kijabi_store::"],
        // These mount the store's commands, and run in their runtime.
        &[
            "store/cli/",
            "kijabi/src/cli/",
            "kijabi/src/commands/",
            "kijabi/src/process/",
            "kijabi/src/lib.rs",
        ],
        "a crate below the store's commands",
    ),
    (&["Some(\"Succeeded\" | \"Failed\")"], &["controlplane/client/"], "kijabi_client::pods"),
    (
        &["=> status.code,", "status.reason == reason"],
        &["controlplane/client/"],
        "kijabi_client::errors",
    ),
    (
        &["endpoints::handler"],
        &[
            "controlplane/apiserver/src/endpoints/handler/",
            "controlplane/apiserver/src/serve/apiserver/",
        ],
        "a module below the handlers",
    ),
];

fn assert_none(found: &[String]) {
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

#[test]
fn shared_code_is_not_written_again() {
    let mut found = Vec::new();
    for (name, text) in product() {
        for (marks, homes, instead) in RULES {
            if !homes.iter().any(|home| name.starts_with(home))
                && let Some(mark) = marks.iter().find(|mark| text.contains(**mark))
            {
                found.push(format!("{name} has `{mark}`: use {instead}"));
            }
        }
    }
    assert_none(&found);
}

#[test]
fn files_are_replaced_by_one_function() {
    // These rotate logs, move directories, or stage a program for a later step.
    let others = [
        "agent/node/src/components/log.rs",
        "agent/node/src/volume/",
        "common/files/",
        "common/log-file/",
        "controlplane/lifecycle/src/program/install.rs",
        "controlplane/lifecycle/src/program/receiver.rs",
        "store/server/src/store/files/repair_state.rs",
    ];
    let found = product().into_iter().filter(|(name, text)| {
        text.contains("fs::rename(")
            && ["fs::write(", "fs::copy(", "write_all("].iter().any(|it| text.contains(it))
            && !others.iter().any(|it| name.starts_with(it))
    });
    assert_none(&found.map(|it| it.0 + ": use kijabi_files::replace").collect::<Vec<_>>());
}

/// The files of the program, other than `homes`, that have one of `marks`.
fn in_program(marks: &[&str], homes: &[&str]) -> Vec<String> {
    let found = product().into_iter().filter_map(|(name, text)| {
        let file = name.strip_prefix("kijabi/src/");
        file.or(name.strip_prefix("controlplane/lifecycle/src/"))
            .filter(|file| !homes.contains(file))?;
        let mark = marks.iter().find(|mark| text.contains(**mark))?;
        Some(format!("{name} has `{mark}`: use {}", homes[0]))
    });
    found.collect()
}

#[test]
fn roles_are_assembled_in_one_place() {
    let roles = [
        "ApiServer::start",
        "supervise(",
        "kijabi_scheduler::run",
        "kijabi_controllers::run",
        "kijabi_ingress::run",
        "kijabi_addons::run",
        "kijabi_agent::run(",
        "kijabi_agent::run,",
        "kijabi_agent::run)",
        "hollow::run",
    ];
    assert_none(&in_program(&roles, &["run/assembly.rs"]));
    // The second runs no roles: its member only rewrites its membership.
    let homes = ["run/assembly.rs", "operate/recover.rs"];
    assert_none(&in_program(&["Member::start"], &homes));
}

/// A test in `commands/data_dir.rs` covers the commands of the main parser.
#[test]
fn data_directories_are_told_apart_in_one_place() {
    let marks = ["\"store/member\"", "store_marker::MARK", "containerd/config.toml\""];
    assert_none(&in_program(&marks, &["machine/directory.rs"]));
    let unchecked = product().into_iter().filter(|(name, text)| {
        let parses =
            text.contains("data_dir: PathBuf") || text.contains("config::parse_with_options(");
        name.starts_with("kijabi/src/")
            && !name.starts_with("kijabi/src/cli/")
            && parses
            && !text.contains("directory::check(")
    });
    assert_none(
        &unchecked.map(|(name, _)| format!("{name}: call directory::check")).collect::<Vec<_>>(),
    );
}

#[test]
fn well_known_keys_are_defined_once() {
    const HOME: &str = "controlplane/model/src/well_known.rs";
    let (home, others): (Vec<_>, Vec<_>) =
        product().into_iter().partition(|(name, _)| name == HOME);
    let mut found = Vec::new();
    for key in home[0].1.split('"').skip(1).step_by(2) {
        let definition = format!("&str = \"{key}\";");
        let copies = others.iter().filter(|(_, text)| text.contains(&definition));
        found.extend(copies.map(|(name, _)| format!("{name} defines {key}: use {HOME}")));
    }
    assert_none(&found);
}

/// Such a branch starves: its sleep begins again whenever another branch wins.
#[test]
fn periodic_work_does_not_hang_on_a_sleep_in_a_select() {
    let mut found = Vec::new();
    for (name, text) in product() {
        for line in text.lines().filter(|line| line.contains("() = tokio::time::sleep(")) {
            let is_periodic = line.contains("PERIOD)") || line.contains("EVERY)");
            let only_wakes = line.ends_with("=> {}") || line.ends_with("=> true,");
            if is_periodic && !only_wakes {
                found.push(format!("{name}: use kijabi_common::clock::every: {line}"));
            }
        }
    }
    assert_none(&found);
}

/// Elsewhere a task belongs to the supervised role that starts it; here there is none.
#[test]
fn tasks_of_the_api_server_and_the_machine_have_an_owner() {
    let mut found = Vec::new();
    for (name, text) in product() {
        if (name.starts_with("controlplane/apiserver/") || name.starts_with("kijabi/src/run/"))
            && (text.contains("tasks::spawn(") || text.contains("tasks::spawn_until("))
        {
            found.push(format!("{name}: use supervisor::Owner, or tasks::detach for one request"));
        }
    }
    assert_none(&found);
}

//! Reads k3s' configuration: its service's command line and environment, and `config.yaml`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use anyhow::{Context as _, ensure};
use serde_json::Value;
use serde_saphyr::options::DuplicateKeyPolicy;

use super::arguments::Arguments;
use crate::cli::kube::table::{self, Row};

pub(super) static FLAGS: LazyLock<Vec<Row>> =
    LazyLock::new(|| table::parse([include_str!("settings.txt")]));

const SERVICES: [&str; 3] = ["k3s", "k3s-agent", "k3s-node"];
const KUBELET_UNIT: &str = "EnvironmentFile=/var/lib/kubelet/kubeadm-flags.env\n\
    EnvironmentFile=/etc/default/kubelet\nEnvironmentFile=/etc/sysconfig/kubelet\n\
    ExecStart=kubelet $KUBELET_KUBEADM_ARGS $KUBELET_EXTRA_ARGS";
const UNIT_PREFIXES: [&str; 4] = ["etc", "usr/local/lib", "usr/lib", "lib"];
const ALIASES: [(&str, &str); 9] = [
    ("c", "config"),
    ("d", "data-dir"),
    ("i", "node-ip"),
    ("l", "log"),
    ("o", "write-kubeconfig"),
    ("s", "server"),
    ("t", "token"),
    ("kube-controller-arg", "kube-controller-manager-arg"),
    ("kube-cloud-controller-arg", "kube-cloud-controller-manager-arg"),
];
/// The flags that matter here and also have a variable, such as `K3S_NODE_NAME`.
const WITH_VARIABLE: [&str; 9] = [
    "data-dir",
    "datastore-endpoint",
    "lb-server-port",
    "node-name",
    "resolv-conf",
    "selinux",
    "system-default-registry",
    "vpn-auth",
    "vpn-auth-file",
];

#[derive(Default)]
struct Service {
    command: String,
    variables: BTreeMap<String, String>,
}

pub(super) fn row(name: &str) -> Option<&'static Row> {
    FLAGS.iter().find(|row| row.name == name)
}

/// Reads the settings below `root`. As in k3s, the command line overrides or extends the files, and
/// the environment has the lowest precedence. Proxy variables are returned as `$NAME`.
pub(super) fn read(root: &Path) -> anyhow::Result<Arguments> {
    let service = Service::find(root, &SERVICES)?;
    let typed = flags(service.words()?);
    let named = typed.iter().find(|it| it.0 == "config" || it.0 == "c").map(|it| &it.1);
    let named = service.variables.get("K3S_CONFIG_FILE").or(named).filter(|it| !it.is_empty());
    let file = below(root, named.map_or("/etc/rancher/k3s/config.yaml", String::as_str));
    let in_files = in_files(&file)?;
    ensure!(
        named.is_none() || file.exists() || !in_files.is_empty(),
        "k3s was started with the configuration {}, which is missing",
        file.display()
    );
    let mut found = Arguments::default();
    for name in in_files.names() {
        for value in in_files.values(name) {
            add(&mut found, name, value);
        }
    }
    for (name, value) in &typed {
        add(&mut found, name, value);
    }
    for (variable, value) in &service.variables {
        let flag =
            variable.strip_prefix("K3S_").unwrap_or_default().to_lowercase().replace('_', "-");
        if WITH_VARIABLE.contains(&flag.as_str()) && found.get(&flag).is_none() {
            add(&mut found, &flag, value);
        } else if variable.to_uppercase().ends_with("_PROXY") {
            add(&mut found, &format!("${variable}"), value);
        }
    }
    Ok(found)
}

/// Adds the flags of the kubelet's service. kubeadm's own unit stands in for one that is not found.
pub(super) fn add_kubelet_flags(to: &mut Arguments, root: &Path) -> anyhow::Result<()> {
    let mut words = Service::find(root, &["kubelet"])?.words()?;
    if words.is_empty() {
        words = Service::of_unit(root, "kubelet", KUBELET_UNIT)?.words()?;
    }
    let given =
        Arguments::parse(words.iter().map(String::as_str).filter(|it| !it.starts_with('$')));
    to.add_all("kubelet-arg:", &given, |_| true);
    Ok(())
}

/// Adds a setting by its main name. The flag B that is passed on by `A-arg` becomes `A-arg:B`.
fn add(to: &mut Arguments, name: &str, value: &str) {
    let name = ALIASES.iter().find(|it| it.0 == name).map_or(name, |it| it.1);
    if value.is_empty() {
        return;
    }
    if name.ends_with("-arg") {
        let (flag, value) = value.split_once('=').unwrap_or((value, "true"));
        to.add(&format!("{name}:{}", flag.trim_start_matches('-')), value);
    } else {
        to.add(name, value);
    }
}

/// Names and values as Go reads them: one dash is as good as two, and a value may begin with one.
fn flags(words: Vec<String>) -> Vec<(String, String)> {
    let mut words = words.into_iter().peekable();
    let mut found = Vec::new();
    while let Some(word) = words.next() {
        let Some(flag) = word.strip_prefix("--").or(word.strip_prefix('-')) else { continue };
        if let Some((name, value)) = flag.split_once('=') {
            found.push((name.to_owned(), value.to_owned()));
        } else {
            let value =
                words.next_if(|next| row(flag).map_or(!next.starts_with('-'), |it| !it.is_switch));
            found.push((flag.to_owned(), value.unwrap_or_else(|| "true".to_owned())));
        }
    }
    found
}

impl Service {
    /// The service of systemd or OpenRC; an empty one if there is none.
    fn find(root: &Path, names: &[&str]) -> anyhow::Result<Self> {
        for name in names {
            let units =
                UNIT_PREFIXES.map(|it| root.join(format!("{it}/systemd/system/{name}.service")));
            if let Some(unit) = units.iter().find(|it| it.is_file()) {
                // Among drop-ins of the same name, the one in /etc wins.
                let all = units.iter().rev().flat_map(|it| drop_ins(it, &["conf"]));
                let by_name: BTreeMap<_, _> =
                    all.map(|it| (it.file_name().map(ToOwned::to_owned), it)).collect();
                let files = std::iter::once(unit.clone()).chain(by_name.into_values());
                let texts = files.map(|it| text_of(&it)).collect::<anyhow::Result<Vec<_>>>()?;
                return Self::of_unit(root, name, &texts.join("\n"));
            }
            let script = text_of(&root.join("etc/init.d").join(name))?;
            if let Some((_, rest)) = script.split_once("\ncommand_args=") {
                let command = shlex::Shlex::new(rest)
                    .next()
                    .context("k3s' command_args has an open quote")?;
                let variables = variables_in(&root.join(format!("etc/rancher/k3s/{name}.env")))?;
                return Ok(Self { command, variables });
            }
        }
        Ok(Self::default())
    }

    fn of_unit(root: &Path, name: &str, text: &str) -> anyhow::Result<Self> {
        let lines: Vec<_> =
            text.lines().map(str::trim).filter(|it| !it.starts_with(['#', ';'])).collect();
        let joined = (lines.join("\n") + "\n").replace("\\\n", " ");
        let (mut service, mut from_files) = (Self::default(), BTreeMap::new());
        for (key, value) in joined.lines().filter_map(|line| line.split_once('=')) {
            match (key.trim(), value.trim()) {
                ("ExecStart", value) => value.clone_into(&mut service.command),
                ("Environment", "") => service.variables.clear(),
                ("Environment", value) => {
                    service
                        .variables
                        .extend(shlex::Shlex::new(value).filter_map(|it| assignment(&it)));
                }
                ("EnvironmentFile", "") => from_files.clear(),
                ("EnvironmentFile", value) => {
                    let path = value.trim_start_matches('-').replace("%N", name);
                    from_files.extend(variables_in(&below(root, &path))?);
                }
                _ => {}
            }
        }
        service.variables.extend(from_files);
        Ok(service)
    }

    /// The words of the command, with variables replaced, and those of the script after `sh -c`.
    fn words(&self) -> anyhow::Result<Vec<String>> {
        let split = |text: &str| {
            shlex::split(text).context("the command of k3s' service has an open quote")
        };
        let mut given = split(&self.command)?;
        if let [shell, option, script] = &given[..]
            && shell.ends_with("sh")
            && option.ends_with('c')
        {
            given = split(script)?;
        }
        let mut words = Vec::new();
        for word in given {
            match word.strip_prefix('$').and_then(|name| self.variables.get(name)) {
                Some(value) => words.extend(split(value)?),
                None => words.push(self.variables.iter().fold(word, |word, (name, value)| {
                    word.replace(&format!("${{{name}}}"), value)
                })),
            }
        }
        Ok(words)
    }
}

fn variables_in(file: &Path) -> anyhow::Result<BTreeMap<String, String>> {
    let text = text_of(file)?.replace("\\\n", "");
    let lines = text.lines().map(|line| line.trim().trim_start_matches("export "));
    Ok(lines.filter(|line| !line.starts_with(['#', ';'])).filter_map(assignment).collect())
}

fn assignment(text: &str) -> Option<(String, String)> {
    let (name, value) = text.split_once('=')?;
    let value = value.trim();
    let bare = ['"', '\''].iter().find_map(|it| value.strip_prefix(*it)?.strip_suffix(*it));
    Some((name.trim().to_owned(), bare.unwrap_or(value).to_owned()))
}

/// Merges `config.yaml` and `config.yaml.d`. The last value wins, unless its key ends in `+`, which
/// appends.
fn in_files(file: &Path) -> anyhow::Result<Arguments> {
    let mut found = Arguments::default();
    for path in std::iter::once(file.to_owned()).chain(drop_ins(file, &["yaml", "yml"])) {
        // Errors must not quote the file, which may contain the token.
        let options = serde_saphyr::options! {
            duplicate_keys: DuplicateKeyPolicy::LastWins,
            with_snippet: false,
        };
        let given: Value = serde_saphyr::from_str_with_options(&text_of(&path)?, options)
            .with_context(|| format!("in {}", path.display()))?;
        ensure!(
            given.is_object() || given.is_null(),
            "{} is not a map of settings",
            path.display()
        );
        for (name, value) in given.as_object().into_iter().flatten() {
            found.remove(name);
            let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
            for value in values.iter().filter(|it| !it.is_null()) {
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                found.add(name.trim_end_matches('+'), text.trim());
            }
        }
    }
    Ok(found)
}

/// The files in `FILE.d` with one of these endings, in order.
pub(super) fn drop_ins(file: &Path, endings: &[&str]) -> Vec<PathBuf> {
    let mut directory = file.as_os_str().to_owned();
    directory.push(".d");
    files_in(Path::new(&directory), endings)
}

pub(super) fn files_in(directory: &Path, endings: &[&str]) -> Vec<PathBuf> {
    let all = std::fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path());
    let fits = |path: &PathBuf| {
        let ending = path.extension().unwrap_or_default();
        path.is_file() && endings.iter().any(|it| ending.eq_ignore_ascii_case(it))
    };
    let mut found: Vec<_> = all.filter(fits).collect();
    found.sort_unstable();
    found
}

pub(super) fn below(root: &Path, path: &str) -> PathBuf {
    root.join(path.trim_start_matches('/'))
}

/// Empty for a file that does not exist.
fn text_of(path: &Path) -> anyhow::Result<String> {
    match kijabi_common::config_text::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        read => read.with_context(|| format!("cannot read {}", path.display())),
    }
}

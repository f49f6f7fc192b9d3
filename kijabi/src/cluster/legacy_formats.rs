//! Converts cluster settings to and from the formats of 0.3.0.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::machine::components::SCHEDULER_FILE;
use crate::machine::settings::Cluster;
use crate::machine::table::{self, SCHEDULER};
use crate::machine::values::{self, File, Values, items, show};

/// The key of the additional names in the API server's certificate.
pub(crate) const NAMES: &str = "cert-extra-sans";

/// `settings` in a machine's report.
pub(crate) type Reported = BTreeMap<String, BTreeSet<String>>;

pub(super) fn reported(values: &Values, cluster: &Cluster) -> Reported {
    let mut all = Reported::new();
    let mut add = |key: &str, value: String| {
        all.entry(key.to_owned()).or_default().insert(value);
    };
    for (name, value) in values.iter().filter(|it| table::is_of_cluster(it.0)) {
        match table::split(name) {
            ("tls-san", entry) => add(NAMES, entry.to_lowercase()),
            // Each machine may have its own.
            (_, flag @ ("audit-log-path" | "etcd-certfile" | "etcd-keyfile")) => {
                add(&format!("--{flag}"), "set".into());
            }
            ("apiserver-arg" | "etcd-arg", flag) => {
                for item in items(value) {
                    add(&format!("--{flag}"), show(item));
                }
            }
            ("controller-manager-arg", key) | (key @ "ipv6-masquerade", _) => add(key, show(value)),
            (SCHEDULER, _) => add(SCHEDULER_FILE, show(value)),
            _ => {}
        }
    }
    for (key, value) in
        json!(cluster).as_object().into_iter().flatten().filter(|it| it.0 != "wireguard")
    {
        add(key, value.to_string().replace(['"', ' '], ""));
    }
    all
}

/// `kijabi-settings` in the Secret `kubeadm-certs`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct Upload {
    data: PathBuf,
    names: Vec<String>,
    apiserver_args: Vec<String>,
    store_args: Vec<String>,
    files: BTreeMap<String, String>,
    scheduler_config: Option<String>,
}

impl Upload {
    pub(super) fn of(values: &Values, data: &Path) -> Self {
        let mut upload = Self { data: data.to_owned(), ..Self::default() };
        upload.scheduler_config = values.get(SCHEDULER).and_then(|it| File::of(it)?.text);
        for (name, value) in values {
            let (flag, entry) = table::split(name);
            upload.names.extend((flag == "tls-san").then(|| entry.to_owned()));
            let list = if flag == "etcd-arg" {
                &mut upload.store_args
            } else {
                &mut upload.apiserver_args
            };
            for item in items(value) {
                let (path, text) =
                    File::of(item).map_or_else(|| (show(item), None), |it| (it.path, it.text));
                list.push(format!("--{entry}={}", values::local(&path, data).display()));
                let text = text.filter(|_| items(value).len() == 1);
                upload.files.extend(text.map(|it| (format!("--{entry}"), it)));
            }
        }
        upload
    }

    pub(super) fn into_values(mut self) -> Values {
        let mut all: Values =
            self.names.iter().map(|it| (format!("tls-san:{it}"), true.into())).collect();
        all.extend(
            self.scheduler_config.map(|it| (SCHEDULER.into(), json!(File::new(String::new(), it)))),
        );
        for (flag, list) in
            [("apiserver-arg", &self.apiserver_args), ("etcd-arg", &self.store_args)]
        {
            for (entry, value) in values::arguments(list.iter().map(String::as_str)) {
                let value = values::portable(&value, &self.data);
                if let Value::Array(list) =
                    all.entry(format!("{flag}:{entry}")).or_insert(json!([]))
                {
                    list.push(match self.files.remove(&format!("--{entry}")) {
                        Some(text) => json!(File::new(value, text)),
                        None => value.into(),
                    });
                }
            }
        }
        all
    }
}

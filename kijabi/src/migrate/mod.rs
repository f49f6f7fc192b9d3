//! Migrates a kubeadm or k3s cluster: `kijabi init --from-kubeadm` and `--from-k3s`.
//!
//! The old control plane must be stopped, so everything comes from its files. They are only read,
//! so it can be started again.

mod arguments;
mod compare;
mod ingress_nginx;
mod k3s;
mod k3s_config;
mod kubeadm;
mod servicelb;
pub(crate) mod settings;
mod survey;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, bail, ensure};
use k8s_openapi::jiff::Timestamp;
use kijabi_common::terminal::say;
use kijabi_lifecycle::backup;
use kijabi_lifecycle::cluster::level;
use kijabi_lifecycle::machine::settings::{Cluster, Settings};
use kijabi_lifecycle::machine::{encryption, layout, sealed};
use kijabi_server::backup::{Import, Source};
use kijabi_snapshot::HashCheck;
use x509_parser::extensions::GeneralName;

use crate::cli::machine as flags;

pub(crate) use compare::compare;
pub(crate) use ingress_nginx::take_ingress_settings;
pub(crate) use k3s::release_nodes;

/// The SAN that every API server certificate has, followed by the cluster domain.
const SERVICE_NAME: &str = "kubernetes.default.svc.";
const DEFAULT_DOMAIN: &str = "cluster.local";

/// The cluster being migrated.
pub(crate) struct OldCluster {
    pub(crate) cluster: Cluster,
    /// The SANs of its API servers.
    pub(crate) names: Vec<String>,
    /// This machine's address in the old configuration, if any.
    pub(crate) address: Option<IpAddr>,
    pub(crate) port: Option<u16>,
    /// The keys, by their names in our PKI directory.
    files: BTreeMap<String, Vec<u8>>,
    objects: Import,
    /// What [`settings`] has to account for, by k3s' names.
    arguments: arguments::Arguments,
}

/// Reads the old cluster, if the flags of `init` name one.
pub(crate) fn find(args: &flags::Init) -> anyhow::Result<Option<OldCluster>> {
    let snapshot = args.etcd_snapshot.as_deref();
    let old = match (&args.from_kubeadm, &args.from_k3s) {
        (Some(folder), _) => kubeadm::read(folder, snapshot),
        (_, Some(folder)) => k3s::read(folder, Path::new("/"), snapshot),
        _ => {
            ensure!(snapshot.is_none(), "--etcd-snapshot is for --from-kubeadm or --from-k3s");
            return Ok(None);
        }
    };
    old.map(Some)
}

impl OldCluster {
    /// The time of its last write, which is stable across runs.
    pub(crate) fn time(&self) -> anyhow::Result<Timestamp> {
        let file = if self.objects.path.is_dir() {
            database(&self.objects.path)
        } else {
            self.objects.path.clone()
        };
        let written = file.metadata().and_then(|metadata| metadata.modified());
        let written = written.with_context(|| format!("cannot read {}", file.display()))?;
        let seconds = written.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        Timestamp::from_second(seconds.try_into()?).context("the time of the old cluster's data")
    }

    /// Imports its keys and stages its objects. Call [`backup::commit_staged`] once the
    /// settings are saved.
    pub(crate) fn take_over(&self, data: &Path, settings: &Settings) -> anyhow::Result<()> {
        let source = self.objects.open().context("the old cluster's objects")?;
        let is_snapshot = !self.objects.path.is_dir();
        if !is_snapshot {
            check_alone(&source)?;
        }
        let mut found = None;
        backup::staged(data, |staging| {
            // The old cluster may have taken writes after the snapshot.
            backup::make_store(staging, &source, settings, is_snapshot)?;
            let survey = survey::Survey::of(&staging.join(layout::STORE_DIR))?;
            if !self.files.contains_key(encryption::FILE) {
                survey.check()?;
            }
            found = Some(survey);
            level::raise_at_first_start(&staging.join(layout::STORE_DIR))?;
            let pki = data.join(layout::PKI_DIR);
            self.files.iter().try_for_each(|(file, text)| sealed::check_free(&pki, file, text))?;
            self.files.iter().try_for_each(|(file, text)| sealed::write_file(&pki, file, text))
        })?;
        let survey = found.context("the store was looked at")?;
        say(format_args!("[takeover] {} objects are here", survey.objects()));
        if let Some(kinds) = survey.unserved() {
            say(format_args!(
                "[takeover] kept in the store, but not served by this version: {kinds}"
            ));
        }
        Ok(())
    }
}

/// The ranges of `flag`, as the settings have them.
fn served_range(flag: &str, ranges: &[String]) -> anyhow::Result<String> {
    crate::cli::ranges(&ranges.join(","))
        .map_err(|why| anyhow::anyhow!("the old cluster's --{flag}: {why}"))
}

/// Rejects one member of a larger cluster, which may lag behind the others.
fn check_alone(source: &Source) -> anyhow::Result<()> {
    let members = source.members()?;
    ensure!(
        members <= 1,
        "the old cluster's etcd has {members} members, and the data of one may lack what the others have: start \
         them again without the API servers, so that nothing writes, save a snapshot (`kijabi backup save FILE --endpoints …`, or `etcdctl snapshot save FILE`), \
         stop them, and add --etcd-snapshot=FILE"
    );
    Ok(())
}

fn database(folder: &Path) -> PathBuf {
    folder.join("member/snap/db")
}

/// Where the old cluster's objects are: in etcd's data directory, or in a snapshot of it.
fn objects(folder: &Path, snapshot: Option<&Path>) -> anyhow::Result<Import> {
    if let Some(path) = snapshot {
        return Ok(Import { path: path.to_owned(), wal_dir: None, check: HashCheck::IfThere });
    }
    ensure!(
        database(folder).is_file(),
        "{} has no data of etcd; if etcd runs elsewhere, save a snapshot of it and add --etcd-snapshot=FILE",
        folder.display()
    );
    Ok(Import { path: folder.to_owned(), wal_dir: None, check: HashCheck::Skipped })
}

/// A stored object, unless it is encrypted.
fn decode(value: &[u8]) -> Option<serde_json::Value> {
    serde_json::from_slice(value).ok().or_else(|| kijabi_model::codec::decode_stored(value).ok())
}

fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))
}

/// The names and addresses in a certificate of an API server, and the cluster's domain.
fn names_in(certificate: &Path) -> anyhow::Result<(Vec<String>, String)> {
    names_in_pem(&read(certificate)?, certificate)
}

fn names_in_pem(pem: &[u8], certificate: &Path) -> anyhow::Result<(Vec<String>, String)> {
    let odd = || format!("{} is not a certificate", certificate.display());
    let (_, pem) = x509_parser::pem::parse_x509_pem(pem).ok().with_context(odd)?;
    let parsed = pem.parse_x509().ok().with_context(odd)?;
    let Ok(Some(names)) = parsed.subject_alternative_name() else { bail!(odd()) };
    let shown = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => match bytes.len() {
            4 => <[u8; 4]>::try_from(*bytes).ok().map(|it| IpAddr::from(it).to_string()),
            _ => <[u8; 16]>::try_from(*bytes).ok().map(|it| IpAddr::from(it).to_string()),
        },
        _ => None,
    };
    let names: Vec<String> = names.value.general_names.iter().filter_map(shown).collect();
    let domain = names.iter().find_map(|name| name.strip_prefix(SERVICE_NAME));
    let domain = domain.unwrap_or(DEFAULT_DOMAIN).to_owned();
    let own = own_names(&domain);
    Ok((names.into_iter().filter(|name| !own.contains(name)).collect(), domain))
}

/// The names that are in each API server's certificate anyway.
fn own_names(domain: &str) -> [String; 5] {
    let service = format!("{SERVICE_NAME}{domain}");
    ["kubernetes", "kubernetes.default", "kubernetes.default.svc", &service, "localhost"]
        .map(str::to_owned)
}

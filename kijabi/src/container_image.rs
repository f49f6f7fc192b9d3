//! Builds Kijabi's container image, for running a store member, API server, scheduler or
//! controllers. A node cannot run from it.

use anyhow::Context as _;
use kijabi_agent::image::{self, File, Spec};

use crate::cli;

/// Without this file the C library would not know `localhost`, which the store listens on by default.
/// Most runtimes bring one of their own.
const HOSTS: &str = "127.0.0.1 localhost\n::1 localhost\n";

/// The public CAs, for OIDC issuers, webhooks and S3.
const CA_BUNDLE: &str = "/etc/ssl/certs/ca-certificates.crt";
/// The time zones, for CronJobs.
const ZONES: &str = "/usr/share/zoneinfo";

/// Adds the host's `path` recursively, in a deterministic order.
fn add_tree(path: &str, files: &mut Vec<File>) -> std::io::Result<()> {
    let (name, kind) = (&path[1..], std::fs::symlink_metadata(path)?.file_type());
    if kind.is_symlink() {
        files.push(File::link(name, std::fs::read_link(path)?.to_string_lossy()));
    } else if kind.is_file() {
        files.push(File::new(name, 0o644, std::fs::read(path)?));
    } else {
        files.push(File::folder(name, 0o755));
        let entries = std::fs::read_dir(path)?.map(|entry| Ok(entry?.path()));
        let mut entries = entries.collect::<std::io::Result<Vec<_>>>()?;
        entries.sort();
        for entry in entries.iter().filter(|it| !it.ends_with("right") && !it.ends_with("posix")) {
            add_tree(&entry.to_string_lossy(), files)?;
        }
    }
    Ok(())
}

/// Writes the image as an OCI archive. The same program on the same system gives the same bytes.
pub(crate) fn write(args: &cli::ContainerImage) -> anyhow::Result<()> {
    let program = match &args.program {
        Some(program) => program.clone(),
        None => std::env::current_exe().context("this program's own path")?,
    };
    let bytes =
        std::fs::read(&program).with_context(|| format!("cannot read {}", program.display()))?;
    let label =
        |name: &str, value: &str| (format!("org.opencontainers.image.{name}"), value.to_owned());
    let mut spec = Spec {
        name: args.name.clone(),
        files: vec![
            File::folder("etc", 0o755),
            File::new("etc/hosts", 0o644, HOSTS),
            File::new("etc/nsswitch.conf", 0o644, "hosts: files dns\n"),
            File::folder("tmp", 0o1777),
            File::folder("usr", 0o755),
            File::folder("usr/bin", 0o755),
            File::new("usr/bin/kijabi", 0o755, bytes),
            // etcd manifests invoke the command by name.
            File::link("usr/bin/etcd", "kijabi"),
            File::folder("var", 0o755),
            File::folder("var/lib", 0o755),
            File::folder("var/lib/kijabi", 0o700),
        ],
        entrypoint: vec!["/usr/bin/kijabi".into()],
        cmd: vec!["--help".into()],
        env: vec!["PATH=/usr/bin".into()],
        labels: [
            label("title", env!("CARGO_PKG_NAME")),
            label("version", env!("CARGO_PKG_VERSION")),
            label("licenses", env!("CARGO_PKG_LICENSE")),
        ]
        .into(),
        ..Spec::default()
    };
    spec.files.extend(["etc/ssl", "etc/ssl/certs", "usr/share"].map(|it| File::folder(it, 0o755)));
    spec.files.extend([
        File::folder("usr/share/doc", 0o755),
        File::folder("usr/share/doc/kijabi", 0o755),
        File::new("usr/share/doc/kijabi/LICENSE", 0o644, include_str!("../../LICENSE")),
        File::new("usr/share/doc/kijabi/NOTICE", 0o644, include_str!("../../NOTICE")),
    ]);
    let bundle = std::fs::read(CA_BUNDLE)
        .with_context(|| format!("cannot read {CA_BUNDLE} (Debian package ca-certificates)"))?;
    spec.files.push(File::new(&CA_BUNDLE[1..], 0o644, bundle));
    add_tree(ZONES, &mut spec.files)
        .with_context(|| format!("cannot read {ZONES} (Debian package tzdata)"))?;
    std::fs::write(&args.output, image::build(&spec)?)
        .with_context(|| format!("cannot write {}", args.output.display()))
}

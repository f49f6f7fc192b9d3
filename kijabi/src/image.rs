//! `kijabi image`: manages this node's container images and shows its registries.

use std::io::{IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use kijabi_agent::containerd::{Paths, registries};
use kijabi_agent::image::import;
use kijabi_agent::image::reference;
use kijabi_agent::runtime::cri::{Cri, socket_path};
use kijabi_agent::runtime::{Image, Runtime as _};
use kijabi_common::size::size;
use kijabi_common::table::columns;
use kijabi_lifecycle::machine::layout;
use kijabi_lifecycle::machine::settings::Settings;

use crate::cli::DataDir;
use crate::cli::image::{Command, Node};

impl Node {
    fn socket(self) -> anyhow::Result<PathBuf> {
        let given = match self.container_runtime_endpoint {
            Some(endpoint) => Some(endpoint),
            None => {
                Settings::load(&self.data.data_dir)?.and_then(|it| it.container_runtime_endpoint)
            }
        };
        let socket = given.map_or_else(|| paths(&self.data).socket, |it| socket_path(&it));
        std::os::unix::net::UnixStream::connect(&socket).with_context(|| {
            format!("cannot reach {} (does a node run here, and are you root?)", socket.display())
        })?;
        Ok(socket)
    }
}

/// `--data-dir` may also name the directory of a `kijabi agent`.
fn paths(data: &DataDir) -> Paths {
    let direct = Paths::new(&data.data_dir);
    if direct.containerd.exists() {
        direct
    } else {
        Paths::new(&data.data_dir.join(layout::AGENT_DIR))
    }
}

pub(crate) async fn run(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Import { files, base_name, node } => {
            let repository = base_name.map(|name| {
                let full =
                    reference::normalize(&name).context("--base-name is not a valid image name")?;
                anyhow::Ok(reference::repository(&full).to_owned())
            });
            import(&node.socket()?, &files, repository.transpose()?.as_deref()).await
        }
        Command::List(node) => print(&table(&Cri::connect(&node.socket()?).images().await?)),
        Command::Registries { file, data } => {
            let file = file.or_else(|| registries::file(&paths(&data)));
            show_registries(&file.context("there is no /etc/kijabi/registries.yaml")?)
        }
    }
}

fn print(text: &str) -> anyhow::Result<()> {
    std::io::stdout().write_all(text.as_bytes()).context("cannot write to standard output")
}

/// A file that fails does not keep the others from being imported.
async fn import(socket: &Path, files: &[PathBuf], repository: Option<&str>) -> anyhow::Result<()> {
    let mut failures = Vec::new();
    for file in files {
        match import_one(socket, file, repository).await {
            Ok(names) => print(&(names.join("\n") + "\n"))?,
            Err(error) => failures.push(format!("cannot import {}: {error}", file.display())),
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

async fn import_one(
    socket: &Path,
    file: &Path,
    repository: Option<&str>,
) -> anyhow::Result<Vec<String>> {
    let is_stdin = file.as_os_str() == "-";
    ensure!(!is_stdin || !std::io::stdin().is_terminal(), "standard input is a terminal");
    let archive = if is_stdin {
        std::os::fd::AsFd::as_fd(&std::io::stdin()).try_clone_to_owned()?.into()
    } else {
        std::fs::File::open(file)?
    };
    Ok(import::import(socket, tokio::fs::File::from_std(archive), repository).await?)
}

/// One row for each tag, or for each digest of an image without tags.
fn table(images: &[Image]) -> String {
    let unnamed = vec!["<none>".to_owned()];
    let mut rows = Vec::new();
    for image in images {
        let names = [&image.tags, &image.digests].into_iter().find(|names| !names.is_empty());
        let id: String = image.id.trim_start_matches("sha256:").chars().take(12).collect();
        let size = size(image.size);
        rows.extend(
            names.unwrap_or(&unnamed).iter().map(|it| vec![it.clone(), id.clone(), size.clone()]),
        );
    }
    rows.sort();
    rows.insert(0, ["IMAGE", "ID", "SIZE"].map(String::from).into());
    columns(&rows, 3, 0..0).join("\n") + "\n"
}

fn show_registries(file: &Path) -> anyhow::Result<()> {
    let all = registries::read(file)?;
    for (name, text) in &all.hosts {
        print(&format!("# {name}/hosts.toml\n{text}\n"))?;
    }
    for (host, login) in &all.logins {
        print(&format!("# login at {host} as {:?}\n", login.username))?;
    }
    ensure!(all.warnings.is_empty(), "{}: {}", file.display(), all.warnings.join("; "));
    Ok(())
}

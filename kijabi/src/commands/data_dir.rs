//! Checks each command's data directory before the command runs.

use std::path::Path;

use crate::cli::backup::Backup;
use crate::cli::machine::{Certs, Token};
use crate::cli::rotation::SecretsEncrypt;
use crate::cli::{Command, image};
use crate::machine::directory::{self, Purpose};

pub(super) fn check(command: &Command) -> anyhow::Result<()> {
    used_by(command).map_or(Ok(()), |(data, purpose)| directory::check(data, purpose))
}

/// There is no wildcard, so that a new command has to be listed.
fn used_by(command: &Command) -> Option<(&Path, Purpose)> {
    use Purpose::{Files, Machine, Store};

    let (data, purpose) = match command {
        Command::Up(args) => (&args.data, Purpose::Up),
        Command::Init(args) => (&args.machine.data, Purpose::Init),
        Command::Join(args) => (&args.machine.data, Purpose::Join),
        Command::Status(args) => (&args.data, Purpose::Status),
        Command::Run(args) => (&args.data, Machine),
        Command::Doctor(args) => (&args.data, Machine),
        Command::Recover(args) => (&args.data, Machine),
        Command::Remove(args) => (&args.data, Machine),
        Command::Upgrade(args) => (&args.data, Machine),
        Command::UpgradeGuard(args) => (&args.data, Machine),
        Command::Certs(Certs::RotateCa(args)) => (&args.data, Machine),
        Command::Backup(Backup::Cluster(args)) => (&args.data, Machine),
        Command::SecretsEncrypt(
            SecretsEncrypt::Enable(args) | SecretsEncrypt::RotateKeys(args),
        ) => (&args.data, Machine),
        Command::Certs(Certs::Renew { data, .. })
        | Command::SecretsEncrypt(SecretsEncrypt::Status(data))
        | Command::Backup(Backup::Unschedule(data)) => (data, Machine),
        Command::Token(
            Token::Create { data, .. } | Token::List { data } | Token::Delete { data, .. },
        )
        | Command::Certs(Certs::CheckExpiration { data } | Certs::Upload { data, .. })
        | Command::Image(image::Command::Registries { data, file: None }) => (data, Files),
        Command::Image(image::Command::Import { node, .. } | image::Command::List(node)) => {
            (&node.data, Files)
        }
        Command::Kubeconfig(args) => (&args.data, Files),
        Command::DemoImage(args) if args.output.is_none() => (&args.data, Files),
        Command::Agent(args) if args.hollow == 0 => return Some((&args.data_dir, Purpose::Agent)),
        Command::Backup(Backup::Restore(args)) => {
            return Some((args.target.data_dir.as_ref()?, Store));
        }
        Command::Import(args) => return Some((args.target.data_dir.as_ref()?, Store)),
        Command::Export(args) => return Some((args.data_dir.as_ref()?, Store)),
        // The first two take a directory in any state, and remove only what `layout` lists.
        Command::Down(_)
        | Command::Reset(_)
        | Command::Agent(_)
        | Command::Apiserver(_)
        | Command::Backup(Backup::Save(_) | Backup::Status(_) | Backup::Hash(_))
        | Command::Bench(_)
        | Command::BenchDns(_)
        | Command::Certs(Certs::CertificateKey)
        | Command::Completion { .. }
        | Command::ContainerImage(_)
        | Command::ControllerManager(_)
        | Command::DemoImage(_)
        | Command::Envtest(_)
        | Command::Image(image::Command::Registries { .. })
        | Command::Ingress(_)
        | Command::Inspect(_)
        | Command::Kv(_)
        | Command::ManPages { .. }
        | Command::ProgramVersions
        | Command::Scheduler(_)
        | Command::Store
        | Command::TestCluster(_)
        | Command::Token(Token::Generate)
        | Command::Trash(_) => return None,
    };
    Some((&data.data_dir, purpose))
}

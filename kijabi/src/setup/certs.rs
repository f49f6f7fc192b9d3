//! `kijabi certs`: the certificates of this machine.

use kijabi_common::clock;

use super::sealed::CertificateKey;
use super::{expiry, kubeadm, say, token};
use crate::cli::machine as flags;
use crate::run::up;

const DAY: u64 = 86_400;

/// Runs one of the subcommands.
pub(crate) async fn certs(command: flags::Certs) -> anyhow::Result<()> {
    match command {
        flags::Certs::CertificateKey => say(format_args!("{}", CertificateKey::random())),
        flags::Certs::Upload { data, certificate_key } => {
            let given = certificate_key.as_deref().map(str::parse).transpose()?;
            let key = given.unwrap_or_else(CertificateKey::random);
            let client = token::client(&data.data_dir).await?;
            kubeadm::upload_certs(&client, &data.data_dir.join(up::PKI_FOLDER), &key).await?;
            say(format_args!("{key}"));
        }
        flags::Certs::CheckExpiration { data } => {
            let found = expiry::all(&data.data_dir);
            anyhow::ensure!(!found.is_empty(), "{} has no certificates", data.data_dir.display());
            let now = clock::wall_ms() / 1_000;
            say(format_args!(
                "{:<44}{:<22}{:<15}AUTHORITY",
                "CERTIFICATE", "EXPIRES", "RESIDUAL TIME"
            ));
            for certificate in found {
                let name = certificate.path.strip_prefix(&data.data_dir);
                let name = name.unwrap_or(&certificate.path).display().to_string();
                let seconds = i64::try_from(certificate.not_after).unwrap_or(i64::MAX);
                let ends = jiff::Timestamp::from_second(seconds).unwrap_or(jiff::Timestamp::MAX);
                let left = format!("{}d", certificate.not_after.saturating_sub(now) / DAY);
                let authority = if certificate.is_authority { "yes" } else { "no" };
                say(format_args!("{name:<44}{:<22}{left:<15}{authority}", ends.to_string()));
            }
        }
    }
    Ok(())
}

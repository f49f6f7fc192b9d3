//! Answers `kijabi upgrade` on the node's server, which has checked that an administrator asks.

use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures::FutureExt as _;
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use kijabi_agent::server::AdminHandler;
use kijabi_common::tasks::{self, Shutdown};
use semver::Version;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::OnceCell;
use tokio::time::timeout;

use super::file::{self, Program};
use super::install::{DPKG, Installation};
use super::{DIGEST_HEADER, FAILURE, LOCK, PATH, State, Switch, Versions, guard};
use crate::machine::lock;
use crate::machine::settings::Settings;

const SILENCE_MAX: Duration = Duration::from_secs(60);
const VERSIONS_MAX: Duration = Duration::from_secs(30);
const ORDER_BYTES_MAX: usize = 4 << 10;
const USAGE_ERROR: i32 = 2;

struct Receiver {
    data: PathBuf,
    running: OnceCell<Program>,
    switch: Shutdown,
}

/// Once it triggers `switch`, the machine has to stop its roles and call [`execute_staged`].
pub(crate) fn handler(data: &Path, switch: Shutdown) -> AdminHandler {
    let receiver = Arc::new(Receiver { data: data.to_owned(), running: OnceCell::new(), switch });
    Arc::new(move |request| {
        let receiver = receiver.clone();
        // A request is completed, and keeps its lock, also if the command is interrupted.
        let answer = tasks::detach("upgrade", async move { receiver.answer(request).await });
        let answer = answer.map(|ended| match ended.context("the request panicked").flatten() {
            Ok(text) => (StatusCode::OK, text),
            Err(error) => (StatusCode::CONFLICT, format!("{error:#}")),
        });
        answer.boxed()
    })
}

/// Becomes the staged program, with the same process id, arguments and environment.
pub(crate) fn execute_staged(data: &Path) -> anyhow::Result<()> {
    let place = Installation::find(data)?;
    let mut command = std::process::Command::new(place.staged());
    let mut arguments = std::env::args_os();
    command.arg0(arguments.next().unwrap_or_default()).args(arguments);
    Err(command.exec()).context("cannot execute the new program")
}

impl Receiver {
    async fn answer(&self, request: Request<Incoming>) -> anyhow::Result<String> {
        let ((head, body), place) = (request.into_parts(), Installation::find(&self.data)?);
        ensure!(head.uri.path() == PATH, "unknown path");
        let has_opted_out = Settings::of_machine(&self.data)?.1.no_remote_upgrade;
        let held = lock::hold_file(&self.data.join(LOCK), "another upgrade is in progress");
        if head.method == Method::GET {
            let is_busy = held.map(drop).is_err();
            return Ok(serde_json::to_string(&self.state(has_opted_out, is_busy).await?)?);
        }
        ensure!(!has_opted_out, "machine.yaml says no-remote-upgrade");
        let held = held?;
        match head.method {
            Method::PUT => {
                let digest = head.headers.get(DIGEST_HEADER).cloned();
                return Ok(serde_json::to_string(&stage(&place, body, digest).await?)?);
            }
            Method::DELETE => place.discard()?,
            Method::POST => {
                let mut text = Vec::new();
                receive(body, ORDER_BYTES_MAX, &mut text).await?;
                let order: Switch = serde_json::from_slice(&text)?;
                let staged = examine(place.staged()).await.context("nothing is staged")?;
                ensure!(staged.digest == order.digest, "another program is staged");
                if place.unverified().exists() {
                    ensure!(
                        versions_of(&place.staged()).await?.kubernetes
                            == Versions::own().kubernetes,
                        "a change of Kubernetes' version needs the `kijabi upgrade` of a newer release"
                    );
                }
                let _ = std::fs::remove_file(self.data.join(FAILURE));
                guard::start(&self.data, held, order.timeout).await?;
                tracing::info!(sha256 = order.digest, "restarting with a new program");
                self.switch.trigger();
            }
            other => bail!("unknown method {other}"),
        }
        Ok("null".to_owned())
    }

    async fn state(&self, has_opted_out: bool, is_busy: bool) -> anyhow::Result<State> {
        let place = Installation::find(&self.data)?;
        ensure!(
            is_busy || !place.is_on_trial(),
            "its last upgrade was cut off: restart kijabi there"
        );
        let manager = if is_busy { None } else { tasks::blocking(move || place.manager()).await? };
        let program = self.running.get_or_try_init(|| examine("/proc/self/exe".into())).await?;
        Ok(State {
            versions: Versions::own(),
            program: program.clone(),
            manager: manager.map(str::to_owned),
            has_opted_out,
            is_busy,
            failure: std::fs::read_to_string(self.data.join(FAILURE)).ok(),
        })
    }
}

async fn examine(path: PathBuf) -> anyhow::Result<Program> {
    tasks::blocking(move || file::unpack(&path, &mut std::io::sink())).await?
}

async fn receive(
    body: Incoming,
    limit: usize,
    to: &mut (dyn AsyncWrite + Send + Unpin),
) -> anyhow::Result<()> {
    let mut body = Limited::new(body, limit);
    while let Some(frame) =
        timeout(SILENCE_MAX, body.frame()).await.context("the sender has stopped")?
    {
        let bytes = frame.map_err(anyhow::Error::from_boxed)?.into_data().unwrap_or_default();
        to.write_all(&bytes).await?;
    }
    Ok(to.flush().await?)
}

/// Unpacks a file beside the installed program. It stays only if it runs here and is not older.
///
/// Nothing is run before its digest is checked. An older command tells that only in its [`Switch`].
async fn stage(
    place: &Installation,
    body: Incoming,
    digest: Option<HeaderValue>,
) -> anyhow::Result<Versions> {
    let staged = async {
        place.discard()?;
        let made = tokio::fs::DirBuilder::new().mode(0o755).create(&place.staging).await;
        made.with_context(|| format!("cannot create {}", place.staging.display()))?;
        let (upload, at) = (place.staging.join("upload"), place.clone());
        let mut to = tokio::fs::File::create(&upload).await?;
        receive(body, file::BYTES_MAX as usize, &mut to).await.context("cannot save the file")?;
        let has_digest = digest.is_some();
        tasks::blocking(move || unpack(&at, &upload, digest)).await??;
        if has_digest {
            return versions_of(&place.staged()).await;
        }
        File::create(place.unverified())?;
        Ok(Versions { kijabi: "(not checked before its turn)".to_owned(), ..Versions::own() })
    };
    staged.await.inspect_err(|_| drop(place.discard()))
}

fn unpack(place: &Installation, upload: &Path, digest: Option<HeaderValue>) -> anyhow::Result<()> {
    if let Some(digest) = digest {
        ensure!(
            digest == file::digest(upload)?,
            "the file has changed since its SHA-256 was taken"
        );
    }
    let mut program = File::create(place.staged())?;
    file::unpack(upload, &mut program)?;
    program.set_permissions(std::fs::metadata("/proc/self/exe")?.permissions())?;
    program.sync_all()?;
    drop(program);
    let Some(manager) = place.manager() else { return Ok(std::fs::remove_file(upload)?) };
    ensure!(manager == DPKG && file::is_package(upload), "its program belongs to {manager}");
    std::fs::rename(upload, place.package())?;
    place.apt_install(&["--download-only"])
}

async fn versions_of(program: &Path) -> anyhow::Result<Versions> {
    let mut command = tokio::process::Command::new(program);
    let output = timeout(VERSIONS_MAX, command.arg("program-versions").kill_on_drop(true).output());
    let output =
        output.await.context("the program hangs")?.context("the program does not run here")?;
    ensure!(
        output.status.code() != Some(USAGE_ERROR),
        "the program is older than `kijabi upgrade`, or not Kijabi"
    );
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "the program does not run here ({}) {}",
        output.status,
        said.trim()
    );
    let new: Versions =
        serde_json::from_slice(&output.stdout).ok().context("the program is not Kijabi")?;
    let old = Versions::own().kijabi;
    let order = Version::parse(&new.kijabi)?.cmp_precedence(&Version::parse(&old)?);
    ensure!(order.is_ge(), "version {} is older than the running {old}", new.kijabi);
    Ok(new)
}

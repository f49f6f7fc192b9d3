//! Serves the upgrade API on the kubelet port. The server has already checked that the caller is an
//! administrator.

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
use kijabi_common::release;
use kijabi_common::tasks::{self, Shutdown};
use semver::Version;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::OnceCell;
use tokio::time::timeout;

use super::file::{self, Program};
use super::install::{DPKG, Installation};
use super::previous::{self, NONE_KEPT, Previous};
use super::{
    CANARY_PATH, DIGEST_HEADER, FAILURE, OWN, PATH, PREVIOUS_PATH, State, Switch, Task, Versions,
    guard,
};
use crate::machine::settings::Settings;

const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const VERSIONS_MAX: Duration = Duration::from_secs(30);
const ORDER_BYTES_MAX: usize = 4 << 10;
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const ROLLBACK_LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const USAGE_ERROR: i32 = 2;

struct Receiver {
    data: PathBuf,
    running: OnceCell<Program>,
    switch: Shutdown,
}

/// Once it triggers `switch`, the machine has to stop its roles and call [`execute_staged`].
pub fn handler(data: &Path, switch: Shutdown) -> AdminHandler {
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

/// Execs the staged binary, with the same PID, arguments and environment.
pub fn execute_staged(data: &Path) -> anyhow::Result<()> {
    execute(&Installation::find(data)?.staged()).context("cannot execute the new program")
}

/// Re-execs the running binary, even if its file has been replaced.
pub fn execute_own() -> anyhow::Result<()> {
    let own = std::env::current_exe().ok().filter(|it| it.exists());
    execute(own.as_deref().unwrap_or(OWN.as_ref())).context("cannot restart")
}

fn execute(program: &Path) -> std::io::Result<()> {
    let (mut command, mut arguments) = (std::process::Command::new(program), std::env::args_os());
    Err(command.arg0(arguments.next().unwrap_or_default()).args(arguments).exec())
}

impl Receiver {
    async fn answer(&self, request: Request<Incoming>) -> anyhow::Result<String> {
        let ((head, body), installed) = (request.into_parts(), Installation::find(&self.data)?);
        let (data, path) = (&self.data, head.uri.path());
        ensure!([PATH, CANARY_PATH, PREVIOUS_PATH].contains(&path), "unknown path");
        let settings = Settings::of_machine(data)?.1;
        if head.method == Method::GET {
            return Ok(serde_json::to_string(&self.state(&settings).await?)?);
        }
        ensure!(
            !settings.no_remote_upgrade || head.method == Method::DELETE,
            "machine.yaml says no-remote-upgrade"
        );
        let held = match (&head.method, path) {
            (&Method::POST, PREVIOUS_PATH) => {
                super::lock_for_rollback(data, ROLLBACK_LOCK_TIMEOUT).await?
            }
            _ => super::lock(data, LOCK_TIMEOUT).await?,
        };
        if head.method == Method::POST {
            let _ = std::fs::remove_file(data.join(FAILURE));
        }
        match (&head.method, path) {
            (&Method::PUT, PATH) => {
                let digest = head.headers.get(DIGEST_HEADER).cloned();
                let digest =
                    digest.context("the SHA-256 is missing: use a newer `kijabi upgrade`")?;
                return Ok(serde_json::to_string(&stage(&installed, body, digest).await?)?);
            }
            (&Method::DELETE, PATH) => installed.discard()?,
            (&Method::DELETE, PREVIOUS_PATH) => previous::discard(data)?,
            (&Method::POST, PREVIOUS_PATH) => {
                ensure!(previous::is_any_kept(data), NONE_KEPT);
                Task::Rollback.start(data, held.into()).await?;
            }
            (&Method::POST, CANARY_PATH) => {
                settings.plane()?;
                Task::Canary(read_order(body).await?).start(data, held.into()).await?;
            }
            (&Method::POST, PATH) => {
                let order: Switch = read_order(body).await?;
                let staged = examine(installed.staged()).await.context("nothing is staged")?;
                ensure!(staged.digest == order.digest, "another program is staged");
                guard::start(&self.data, held, order.timeout).await?;
                tracing::info!(sha256 = order.digest, "restarting with a new program");
                self.switch.trigger();
            }
            (other, _) => bail!("unknown method {other}"),
        }
        Ok("null".to_owned())
    }

    async fn state(&self, settings: &Settings) -> anyhow::Result<State> {
        let program = self.running.get_or_try_init(|| examine(OWN.into())).await?;
        let is_busy = super::lock(&self.data, Duration::ZERO).await.is_err();
        let installed = Installation::find(&self.data)?;
        ensure!(
            is_busy || !installed.is_on_trial(),
            "its last upgrade was cut off: restart kijabi there"
        );
        let kept = Previous::of(&self.data, &program.digest);
        let has_passed = kept.as_ref().is_some_and(Previous::has_successor_passed);
        let failed = kijabi_common::supervisor::failures().into_iter();
        let manager =
            if is_busy { None } else { tasks::blocking(move || installed.manager()).await? };
        Ok(State {
            versions: Versions::own(),
            program: program.clone(),
            manager: manager.map(str::to_owned),
            has_opted_out: settings.no_remote_upgrade,
            is_busy,
            failure: super::failure(&self.data),
            kept_for: kept.as_ref().map(Previous::age),
            has_passed,
            is_unproven: settings.control_plane.is_some() && kept.is_some() && !has_passed,
            failed_roles: failed
                .map(|(role, cause)| (role.to_owned(), format!("{cause:.500}")))
                .collect(),
        })
    }
}

async fn read_order<T: serde::de::DeserializeOwned>(body: Incoming) -> anyhow::Result<T> {
    let mut text = Vec::new();
    receive(body, ORDER_BYTES_MAX, &mut text).await?;
    Ok(serde_json::from_slice(&text)?)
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
        timeout(IDLE_TIMEOUT, body.frame()).await.context("the sender has stopped")?
    {
        let bytes = frame.map_err(anyhow::Error::from_boxed)?.into_data().unwrap_or_default();
        to.write_all(&bytes).await?;
    }
    Ok(to.flush().await?)
}

/// Unpacks a file beside the installed program. It stays only if it runs here, and is of this
/// release or the next. Nothing is run before its digest is checked.
async fn stage(
    installed: &Installation,
    body: Incoming,
    digest: HeaderValue,
) -> anyhow::Result<Versions> {
    let staged = async {
        installed.discard()?;
        let made = tokio::fs::DirBuilder::new().mode(0o755).create(&installed.staging).await;
        made.with_context(|| format!("cannot create {}", installed.staging.display()))?;
        let (upload, at) = (installed.staging.join("upload"), installed.clone());
        let mut to = tokio::fs::File::create(&upload).await?;
        receive(body, file::BYTES_MAX as usize, &mut to).await.context("cannot save the file")?;
        tasks::blocking(move || unpack(&at, &upload, &digest)).await??;
        versions_of(&installed.staged()).await
    };
    staged.await.inspect_err(|_| drop(installed.discard()))
}

fn unpack(installed: &Installation, upload: &Path, digest: &HeaderValue) -> anyhow::Result<()> {
    ensure!(*digest == file::digest(upload)?, "the file has changed since its SHA-256 was taken");
    let mut program = File::create(installed.staged())?;
    file::unpack(upload, &mut program)?;
    program.set_permissions(std::fs::metadata("/proc/self/exe")?.permissions())?;
    program.sync_all()?;
    drop(program);
    let Some(manager) = installed.manager() else { return Ok(std::fs::remove_file(upload)?) };
    ensure!(manager == DPKG && file::is_package(upload), "its program belongs to {manager}");
    std::fs::rename(upload, installed.package())?;
    installed.apt_install(&["--download-only"])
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
    ensure!(
        order.is_ge(),
        "version {} is older than the running {old}; --rollback takes an upgrade back",
        new.kijabi
    );
    release::check(&old, &new.kijabi).map_err(anyhow::Error::msg)?;
    Ok(new)
}

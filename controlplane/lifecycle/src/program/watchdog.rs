//! Rolls back to the previous binary after repeated crashes.
//!
//! For a week after an upgrade, a second process reads a pipe from `kijabi run`. If the pipe closes
//! without a byte, the run has crashed. A power cut ends both, and so does not count.

use std::io::{PipeWriter, Read as _, Write as _};
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use kijabi_common::{clock, tasks};
use tokio::time::{sleep, timeout};

use super::install::Installation;
use super::previous::{self, Previous};
use super::{OWN, Task, file};
use crate::machine::{layout, pid, service};

const PROBATION: Duration = Duration::from_secs(7 * 24 * 3_600);
const CRASHES_MAX: usize = 3;
/// Long enough for three crashes at periodic work, such as compaction.
const WINDOW: Duration = Duration::from_secs(3_600);
/// By then a program that was started has claimed its data directory.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const RESTART_AFTER: Duration = Duration::from_secs(2);
const LOCK_TIMEOUT: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(250);
const IDLE_POLL: Duration = Duration::from_secs(10);
/// An error within this time of a start is more likely the settings' fault than the program's.
const EARLY: Duration = Duration::from_secs(45);
/// What `kijabi run` writes into the pipe.
const NO_CRASH: u8 = b'-';
const EARLY_ERROR: u8 = b'e';

/// The write end of the pipe, held by `kijabi run`.
pub struct Watchdog(Option<(PipeWriter, clock::Instant)>);

impl Watchdog {
    /// A program on trial first keeps the previous one, and fails if it cannot.
    pub async fn start(data: &Path) -> anyhow::Result<Self> {
        if Installation::find(data)?.is_on_trial() {
            previous::keep(data).context("cannot keep the previous program")?;
        }
        if !previous::is_any_kept(data) {
            return Ok(Self(None));
        }
        let (reader, writer) = std::io::pipe()?;
        if let Err(error) = Task::Watchdog.start(data, reader.into()).await {
            tracing::warn!("crashes will not bring the previous program back: {error:#}");
        }
        Ok(Self(Some((writer, clock::now()))))
    }

    /// Marks any later exit of this process as intentional.
    pub fn dismiss(&self) {
        self.tell(NO_CRASH);
    }

    /// This process ends with an error. An early one counts only after a crash.
    pub fn note_error(&self) {
        if self.0.as_ref().is_some_and(|(_, start)| start.elapsed() < EARLY) {
            self.tell(EARLY_ERROR);
        }
    }

    fn tell(&self, byte: u8) {
        if let Some(mut pipe) = self.0.as_ref().map(|it| &it.0) {
            // It may have ended already.
            let _ = pipe.write_all(&[byte]);
        }
    }
}

pub async fn run(data: &Path) -> anyhow::Result<()> {
    let own = file::digest(OWN.as_ref())?;
    let kept = || Previous::of(data, &own).filter(|it| it.age() < PROBATION);
    let mut ended = tasks::blocking(|| std::io::stdin().lock().bytes().next().transpose());
    while kept().is_some() {
        let Ok(read) = timeout(IDLE_POLL, &mut ended).await else { continue };
        let told = read??;
        if let Some(kept) = kept()
            && told.is_none_or(|it| it == EARLY_ERROR && !kept.crashes(WINDOW).is_empty())
        {
            after_crash(data, &kept).await?;
        }
        break;
    }
    Ok(())
}

/// Counts this crash, and each start that fails before it has a watchdog of its own.
async fn after_crash(data: &Path, kept: &Previous) -> anyhow::Result<()> {
    let last = std::fs::read_to_string(data.join(layout::LAST_ERROR));
    let last = last.as_deref().unwrap_or("see the log");
    loop {
        // A guard or canary that holds the lock rolls back by itself.
        let held = super::lock(data, LOCK_TIMEOUT).await?;
        let installed = Previous::of_installed(data).ok();
        let Some(installed) = installed.filter(|it| it.program() == kept.program()) else {
            return Ok(());
        };
        let crashes = kept.note_crash(WINDOW)?;
        if crashes.len() >= CRASHES_MAX {
            let why = format!("the new program has crashed {} times: {last}", crashes.len());
            tracing::error!("returning to the previous program: {why}");
            return installed.restore(Some(&why)).await;
        }
        drop(held);
        let superseded = async {
            while pid::running(data).is_none() && kept.crashes(WINDOW) == crashes {
                sleep(POLL).await;
            }
        };
        tokio::select! {
            biased;
            () = superseded => return Ok(()),
            is_tried = start_again(data, &kept.installed.program) => if !is_tried? { return Ok(()) },
        }
    }
}

/// Returns whether another start was tried, once that has had its time.
async fn start_again(data: &Path, program: &Path) -> anyhow::Result<bool> {
    if service::has_unit(data) {
        let (before, start) = (service::restarts(), clock::now());
        while before.is_some() && service::restarts() == before && start.elapsed() < WINDOW {
            sleep(RESTART_AFTER).await;
        }
        sleep(START_TIMEOUT).await;
        return Ok(before.is_some() && service::restarts() > before);
    }
    // Otherwise another supervisor or a terminal has started it.
    let is_detached = service::is_own_log(data);
    if is_detached {
        sleep(RESTART_AFTER).await;
        service::resume_with(data, program)?;
        sleep(START_TIMEOUT).await;
    }
    Ok(is_detached)
}

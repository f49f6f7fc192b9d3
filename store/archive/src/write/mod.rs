//! The archiver: connects to a member, continues the archive's last chain or begins a new one, and
//! follows the source until something fails.
//!
//! Segments are numbered, and each is created only if its name is free. So of several archivers one
//! writes, and the others wait until it has fallen silent.

mod checked;
mod comparison;
mod contents;
mod destination;
mod draft;
mod files;
mod follow;
mod metrics;
mod proof;
mod prune;
mod resume;
mod upkeep;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use futures::FutureExt as _;
use kijabi_bucket::Folder;
use kijabi_common::backoff::{Backoff, Retries};
use kijabi_common::clock::{self, Instant};
use kijabi_common::rng;
use kijabi_common::tasks::Shutdown;
use kijabi_machine::Version;
use kijabi_store_client::{self as source, Client, Connection, Follower, Head, StoreFlags};
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::contents::Contents;
pub use self::destination::guard;
use self::draft::Draft;
use self::files::Files;
use self::follow::End;
pub use self::metrics::Metrics;
use self::metrics::Task;
use self::proof::{Prover, Witness};
use self::prune::Horizon;
pub use self::prune::drop_timeline;
use self::resume::Break;
use crate::format::{Fault, Header, NOTE, SeenUsers, Snapshot};
use crate::index::{self, Index};
use crate::snapshot::{self, Taken};

const RECONNECT: Backoff = Backoff { min: Duration::from_millis(50), max: Duration::from_secs(3) };
/// Between two snapshots that begin a chain, which cost the source much.
const SNAPSHOT_AGAIN: Backoff =
    Backoff { min: Duration::from_secs(1), max: Duration::from_secs(600) };
/// After following for so long, earlier failures no longer count.
const STEADY: Duration = Duration::from_secs(10);
/// It is written before each snapshot, so that a dead destination costs the source none.
const NOTE_TEXT: &str = "An archive of an etcd v3 store. `kijabi backup status` reads it.\n";

/// Gives what a restore needs besides the store's data. It may block.
pub type Attach = Arc<dyn Fn() -> anyhow::Result<Vec<u8>> + Send + Sync>;

/// An archiver's settings.
pub struct Options {
    /// The store.
    pub source: StoreFlags,
    /// For how long a moment can be restored. `None` leaves the archive's window as it is.
    pub keep: Option<Duration>,
    /// How far it may be behind. It writes a segment in half of this time.
    pub max_lag: Duration,
    /// Where a snapshot is downloaded to.
    pub work_dir: PathBuf,
    /// It is asked before each segment.
    pub attach: Option<Attach>,
}

/// Keeps an archive current.
pub struct Archiver {
    folder: Folder,
    source: Client,
    files: Files,
    options: Options,
    metrics: Metrics,
    /// As [`Header::writer`].
    identity: u64,
    /// The last segment, while this archiver writes.
    written: Mutex<Option<Written>>,
    horizon: Mutex<Horizon>,
    /// As [`Header::users`].
    users: Mutex<Option<SeenUsers>>,
    /// These let a snapshot follow a change of users at once, whatever the interval.
    has_written: Notify,
    wants_segment: Notify,
}

#[derive(Clone)]
struct Written {
    header: Arc<Header>,
    link: Connection,
    /// Of all segments since the connection began.
    bytes: u64,
}

/// What one connection tells the next.
struct Memory {
    /// No other archiver was writing when the archive ended with this segment.
    quiet_at: Option<u64>,
    /// Whether another one has taken a segment's name since this one last wrote.
    has_rival: bool,
    /// Whether another one went on with a chain that this source does not continue.
    is_stranger: bool,
    /// Whether another one has archived this source's revisions during this connection.
    is_covered: bool,
    /// A chain, and a break in it that only its watch or a snapshot has shown.
    broken: Option<(u64, Break)>,
    prover: Prover,
    snapshots: Retries,
    next_snapshot: Instant,
}

/// Fails unless an archive can be written there.
pub async fn probe(folder: &Folder) -> anyhow::Result<()> {
    folder.replace(NOTE, NOTE_TEXT.into()).await
}

/// Whether an archiver has been started on this destination before.
pub async fn exists(folder: &Folder) -> anyhow::Result<bool> {
    folder.has(NOTE).await
}

/// Fails unless the member admits an archiver.
async fn check_member(link: Connection) -> Result<Connection, source::Error> {
    link.check_rights().await?;
    let status = link.status().await?;
    // Its snapshot would be refused, but only once it has been downloaded.
    if Version::parse(&status.version).is_some_and(|it| it > Version::NEWEST) {
        let (found, newest) = (status.version.escape_debug(), Version::NEWEST.minor);
        let why = format!("it has version {found}: an archiver follows up to 3.{newest}");
        return Err(source::Error::failed(&link.url, why));
    }
    // That is how a standby fences the etcd that it has replaced. A Kijabi refuses by itself.
    let has_alarm = status.errors.iter().any(|it| it.contains("CORRUPT"));
    if has_alarm && link.record().await?.is_none() {
        return Err(source::Error::failed(
            &link.url,
            "it is fenced or damaged: it has a CORRUPT alarm",
        ));
    }
    Ok(link)
}

impl Archiver {
    /// Touches nothing yet.
    pub fn new(folder: Folder, options: Options, metrics: Metrics) -> Self {
        let (host, mut hasher) = (std::fs::read("/proc/sys/kernel/hostname"), DefaultHasher::new());
        (host.map_err(|_| rng::positive_i64()), &options.source.endpoints).hash(&mut hasher);
        let identity = hasher.finish();
        Self {
            files: Files::new(folder.clone()),
            folder,
            source: Client::new(options.source.clone()),
            options,
            metrics,
            identity,
            written: Mutex::default(),
            horizon: Mutex::default(),
            users: Mutex::default(),
            has_written: Notify::new(),
            wants_segment: Notify::new(),
        }
    }

    /// Fails unless one endpoint admits it, and the destination can be listed and written. It also
    /// recalls the members that the archive names.
    pub async fn check(&self) -> anyhow::Result<()> {
        let tail = self.files.find().await?.tail(&self.folder).await?;
        // Others may be able to write there, and must not get a password by naming a member.
        if self.source.flags().guards_password() {
            self.source.recall(tail.and_then(|it| it.header.voters).unwrap_or_default());
        }
        self.source.choose(check_member).await?;
        self.source.rewind();
        probe(&self.folder).await?;
        snapshot::work_file(&self.options.work_dir).map(drop)
    }

    /// Archives until `stop`, and then up to the source's current revision if that is near.
    pub async fn run(&self, stop: &Shutdown) {
        self.metrics.set_lost(false);
        tokio::select! {
            () = self.keep_following(stop) => {}
            never = upkeep::run(self) => match never {},
            never = self.metrics.update(self.options.max_lag) => match never {},
        }
    }

    fn interval(&self) -> Duration {
        self.options.max_lag / 2
    }

    async fn keep_following(&self, stop: &Shutdown) {
        let (snapshots, next_snapshot) = (SNAPSHOT_AGAIN.retries(), clock::now());
        let mut memory = Memory {
            quiet_at: None,
            has_rival: false,
            is_stranger: false,
            is_covered: false,
            broken: None,
            prover: Prover::new(),
            snapshots,
            next_snapshot,
        };
        let mut retries = RECONNECT.retries();
        loop {
            let started = clock::now();
            let ended = self.session(&mut memory, stop).await;
            if self.written.lock().take().is_some() && started.elapsed() > STEADY {
                retries.reset();
                memory.snapshots.reset();
            }
            let mut pause = Duration::ZERO;
            if let Err(error) = ended {
                self.metrics.report(Task::Segments, Some(&error));
                pause = retries.failed();
            }
            if tokio::time::timeout(pause, stop.wait()).await.is_ok() {
                return;
            }
        }
    }

    async fn session(&self, memory: &mut Memory, stop: &Shutdown) -> anyhow::Result<()> {
        memory.is_covered = false;
        let opening = async {
            // Only a read tells a member that serves from one that is cut off, or is a standby.
            let serves = |link| async move {
                let link = check_member(link).await?;
                link.head().await.map(|_| link)
            };
            let link = self.source.choose(serves).await?;
            // First, so that it has seen whatever the source proves to be.
            let witness = Witness::open(&link).await?;
            anyhow::Ok(self.open(&link, memory).await?.map(|it| (link, witness, it)))
        };
        let opened = tokio::select! {
            opened = opening => opened?,
            () = stop.wait() => None,
        };
        let is_left =
            opened.is_none() && !memory.is_covered && stop.wait().now_or_never().is_some();
        ensure!(!is_left, "it was stopped before it could follow the source");
        let Some((link, witness, (mut draft, revisions))) = opened else { return Ok(()) };
        self.folder.bequeath().await?;
        let ended = follow::run(self, &link, &mut draft, revisions, stop).await;
        if let Some(written) = &*self.written.lock() {
            (memory.quiet_at, memory.has_rival) = (Some(written.header.sequence), false);
            memory.is_stranger = false;
        }
        let ended = match ended {
            Ok(ended) => ended,
            Err(error) => {
                memory.prover.remember(witness, draft.contents);
                return Err(error);
            }
        };
        match ended {
            End::Stopped => upkeep::save_last_users(self).await,
            End::Taken => memory.has_rival = true,
            End::Broken(why) => memory.broken = Some((draft.header.chain, why)),
        }
        Ok(())
    }

    /// Returns the next segment, and a watch from its revision. `None` after a wait.
    async fn open(
        &self,
        link: &Connection,
        memory: &mut Memory,
    ) -> anyhow::Result<Option<(Draft, Follower)>> {
        let index = self.files.find().await?;
        let tail = index.tail(&self.folder).await?;
        // After the tail was read, so that it cannot be older.
        let head = link.head().await?;
        let record = link.record().await?;
        let promoted_by = record.as_ref().map_or(0, |it| it.promoted_by);
        let Some(mut tail) = tail else {
            return self.begin(link, promoted_by, &index, None, memory).await;
        };
        resume::note_promotion(&mut tail.header, promoted_by);
        let replaced = resume::assume_succession(&mut tail.header, &head);
        let noted =
            memory.broken.as_ref().filter(|it| it.0 == tail.header.chain).map(|it| it.1.clone());
        let resumed =
            resume::check(link, head, record.as_ref(), &index, &tail.header, noted).await?;
        memory.is_stranger &= resumed.is_err();
        // Two stores can have the same cluster id and past, so only silence frees the archive.
        let Header { writer, written_ms, interval_ms, .. } = tail.header;
        let may_live = writer != self.identity && clock::wall_ms() < written_ms + 3 * interval_ms;
        if (may_live || memory.has_rival) && memory.quiet_at != Some(index.end()) {
            let head = resumed.ok().map(|_| head);
            if head.is_some() {
                self.metrics.note(&tail.header);
            }
            self.wait_for_silence(link, head, tail.header, index.end(), memory).await?;
            return Ok(None);
        }
        let why = match resumed {
            Ok(revisions) => {
                let is_successor = replaced.is_some();
                match memory.prover.prove(self, link, head, &tail.header, is_successor).await? {
                    Ok(contents) => {
                        self.metrics.note(&tail.header);
                        *self.users.lock() = tail.header.users;
                        return Ok(Some((Draft::after(&tail, contents), revisions)));
                    }
                    Err(why) => {
                        memory.broken = Some((tail.header.chain, why.clone()));
                        why
                    }
                }
            }
            Err(_) if memory.is_stranger => Break::Restored("the source is another store".into()),
            Err(why) => why,
        };
        let why = replaced.unwrap_or(why);
        self.begin(link, promoted_by, &index, Some((&tail.header, why)), memory).await
    }

    /// Waits until the last segment's writer has missed its turn, or a new chain begins. Fails if
    /// that writer archives another store. `head` is the source's, if that continues the chain.
    async fn wait_for_silence(
        &self,
        link: &Connection,
        mut head: Option<Head>,
        mut last: Header,
        mut end: u64,
        memory: &mut Memory,
    ) -> anyhow::Result<()> {
        let (mut heard, mut is_told) = (clock::now(), false);
        let promoted_by = last.promoted_by;
        loop {
            let interval = Duration::from_millis(last.interval_ms);
            match index::read(&self.folder, end + 1).await? {
                Ok(next) if next.header.chain == last.chain => {
                    (last, end, heard) = (next.header, end + 1, clock::now());
                }
                Err(Fault::Missing) if heard.elapsed() > interval * 2 => {
                    memory.quiet_at = Some(end);
                    return Ok(());
                }
                Err(Fault::Missing) => {
                    tokio::time::sleep(interval / 4).await;
                    continue;
                }
                _ => return Ok(()),
            }
            let now = link.head().await?;
            resume::note_promotion(&mut last, promoted_by);
            memory.is_stranger = head.is_none() || resume::contradiction(&last, &now).is_some();
            ensure!(!memory.is_stranger, "another archiver writes another store's revisions there");
            // It may wait for longer than its endpoints last.
            let _ = self.source.learn(link).await;
            if head.is_some_and(|it| it.revision <= last.revision) {
                self.metrics.succeed(&last);
                head = Some(now);
                memory.is_covered = true;
            }
            if !std::mem::replace(&mut is_told, true) {
                tracing::info!("another archiver writes this archive; waiting until it stops");
            }
        }
    }

    /// Begins a chain with a snapshot.
    async fn begin(
        &self,
        link: &Connection,
        promoted_by: u64,
        index: &Index,
        ended: Option<(&Header, Break)>,
        memory: &mut Memory,
    ) -> anyhow::Result<Option<(Draft, Follower)>> {
        if clock::now() < memory.next_snapshot {
            tokio::time::sleep_until(memory.next_snapshot).await;
            return Ok(None);
        }
        probe(&self.folder).await?;
        let started = clock::now();
        let begun = async {
            let head = link.head().await?;
            let asked = ended.as_ref().map_or(0, |it| it.0.revision);
            let (taken, file) = snapshot::take(link, head, asked, &self.options.work_dir).await?;
            let file = Arc::new(file);
            let ended = match ended {
                Some((last, why)) => {
                    Some((last, proof::examine_gap(self, Arc::clone(&file), last, why).await?))
                }
                None => None,
            };
            let contents = Contents::read(file, taken.facts.revision).await?;
            let header = Header { promoted_by, ..resume::first_header(head, index, ended, &taken) };
            let Header { sequence, timeline, chain, revision, auth, .. } = header;
            let time_ms = taken.mark.answered_ms;
            let name = Snapshot { sequence, time_ms, revision, timeline, chain, auth };
            self.upload(name, taken).await?;
            anyhow::Ok(((header, contents), revision))
        };
        let begun = link.follow_copy(begun).await;
        memory.next_snapshot = clock::now() + memory.snapshots.failed().max(started.elapsed());
        let ((mut header, contents), revisions) = begun?;
        if header.reason.is_empty() && memory.quiet_at.is_some() {
            header.reason = "the earlier files have disappeared".into();
            self.metrics.set_lost(true);
        }
        let Header { timeline, revision, reason, .. } = &header;
        if reason.is_empty() {
            tracing::info!(timeline, revision, "the archive begins with a snapshot");
        } else {
            self.metrics.note_gap();
            tracing::warn!(timeline, revision, reason, "the archive begins again with a snapshot");
        }
        Ok(Some((Draft::new(header, contents), revisions)))
    }

    async fn upload(&self, name: Snapshot, taken: Taken) -> anyhow::Result<()> {
        let users = taken.users();
        self.files.upload(name, taken.packed, &self.options.work_dir).await?;
        *self.users.lock() = Some(users);
        Ok(())
    }
}

//! The clients and checkers of the fault tests, through a move from the real etcd behind HAProxy.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kijabi_faults::oracle::Conditions;
use kijabi_faults::schedule::{Schedule, Step};
use kijabi_faults::{Load, Members};
use kijabi_harness::ports::free_url;
use kijabi_harness::process::Program;
use tokio::sync::RwLock;

use crate::support::*;

const GUIDE: &str = include_str!("../../../../docs/guides/standby.md");
/// Repeated until the move is over.
const UNTIL_MOVED: Step = Step::Wait(500);

/// The guide's HAProxy, which clients take for a store of one member.
#[derive(Debug)]
struct Balancer {
    url: String,
    _program: Program,
    has_moved: Arc<AtomicBool>,
    _dir: tempfile::TempDir,
}

impl Balancer {
    async fn start(source: &str, standby: &str) -> Self {
        let (url, dir) = (free_url(), tempfile::tempdir().unwrap());
        let address = |url: &str| url.replace("http://", "");
        let config = GUIDE.split("```").find_map(|it| it.strip_prefix("text\nlisten")).unwrap();
        let config = format!("listen{config}")
            .replace("bind :2379", &format!("bind {}", address(&url)))
            .replace("etcd-1:2379", &address(source))
            .replace("standby-1:2379", &address(standby));
        std::fs::write(dir.path().join("config"), config).unwrap();
        let mut haproxy = Command::new("haproxy");
        haproxy.args(["-db", "-n", "500", "-f", "config"]).current_dir(&dir);
        let program = Program::start(&mut haproxy, &dir.path().join("log"));
        let balancer = Self { url, _program: program, has_moved: Arc::default(), _dir: dir };
        let serves = async || client(&balancer.url).await.get("k", None).await.ok();
        eventually("HAProxy serves", serves).await;
        balancer
    }
}

/// The schedule only waits, so nothing is done to the member.
impl Members for Balancer {
    fn size(&self) -> usize {
        1
    }
    fn endpoint(&self, _: usize) -> String {
        self.url.clone()
    }
    fn peer_url(&self, _: usize) -> String {
        String::new()
    }
    fn session(&self, _: usize) -> u64 {
        0
    }
    fn impose(&mut self, _: &Conditions) {}
    fn launch(&mut self, _: usize) {}
    fn kill(&mut self, _: usize) {}
    fn pause(&mut self, _: usize, _: bool) {}
    fn terminate(&mut self, _: usize) {}
    fn runs(&mut self, _: usize) -> bool {
        true
    }
    fn listens(&self, _: usize) -> bool {
        true
    }
    fn reap(&mut self) {}
    fn wipe(&mut self, _: usize) {}
    fn crashes(&self) -> &[String] {
        &[]
    }
    fn output(&self, _: usize) -> String {
        String::new()
    }
    fn is_hung(&self, _: usize) -> bool {
        false
    }
    fn adapt(&self, step: &Step) -> Step {
        let is_over = *step == UNTIL_MOVED && self.has_moved.load(Ordering::SeqCst);
        if is_over { Step::Wait(0) } else { step.clone() }
    }
    fn prepare(&mut self, _: &Step, _: &Conditions) -> Result<Option<String>, String> {
        Ok(None)
    }
}

/// etcd 3.4.23 fails by itself: its progress notifications can lag behind its events.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd 3.7, haproxy"]
async fn a_history_through_a_move_is_linearizable() {
    let mut etcd = start_etcd();
    let mut new = Cluster::standby(1, &etcd.url).await;
    let balancer = Balancer::start(&etcd.url, new.url(0)).await;
    let has_moved = Arc::clone(&balancer.has_moved);
    let steps = std::iter::repeat_n(UNTIL_MOVED, 200).chain([Step::Wait(3_000)]).collect();
    let schedule = Schedule { members: 1, snapshot_count: None, steps };
    let running = kijabi_faults::run(Arc::new(RwLock::new(balancer)), Load::light(1), &schedule);
    let moving = async {
        eventually("a history", async || dump(new.url(0)).await.filter(|it| it.0 > 100)).await;
        let token = new.fence_source().await;
        etcd.kill();
        let commits = async || new.commit(token, true).await.unwrap().is_empty().then_some(());
        eventually("it commits", commits).await;
        let (revision, _) = dump(new.url(0)).await.unwrap();
        has_moved.store(true, Ordering::SeqCst);
        revision
    };
    let (outcome, moved_at) = tokio::join!(running, moving);
    let report = outcome.report;
    assert!(report.violations.is_empty() && report.revisions > moved_at, "{moved_at}: {report}");
    new.stop().await;
}

//! Processes as the members of a fault schedule.

use kijabi_faults::oracle::Conditions;
use kijabi_faults::schedule::{Disk, Step};
use kijabi_faults::{Members, damage};

use super::cluster::{Cluster, Program};

impl Members for Cluster {
    fn size(&self) -> usize {
        Cluster::size(self)
    }

    fn endpoint(&self, member: usize) -> String {
        Cluster::endpoint(self, member)
    }

    fn peer_url(&self, member: usize) -> String {
        Cluster::peer_url(self, member)
    }

    fn session(&self, member: usize) -> u64 {
        Cluster::session(self, member)
    }

    fn impose(&mut self, conditions: &Conditions) {
        Cluster::impose(self, conditions);
    }

    fn launch(&mut self, member: usize) {
        Cluster::launch(self, member);
    }

    fn kill(&mut self, member: usize) {
        Cluster::kill(self, member);
    }

    fn pause(&mut self, member: usize, pause: bool) {
        Cluster::pause(self, member, pause);
    }

    fn terminate(&mut self, member: usize) {
        Cluster::terminate(self, member);
    }

    fn runs(&mut self, member: usize) -> bool {
        Cluster::runs(self, member)
    }

    fn listens(&self, member: usize) -> bool {
        Cluster::listens(self, member)
    }

    fn reap(&mut self) {
        Cluster::reap(self);
    }

    fn wipe(&mut self, member: usize) {
        Cluster::wipe(self, member);
    }

    fn crashes(&self) -> &[String] {
        Cluster::crashes(self)
    }

    fn output(&self, member: usize) -> String {
        Cluster::output(self, member)
    }

    fn is_hung(&self, member: usize) -> bool {
        self.host(member).is_hung()
    }

    fn adapt(&self, step: &Step) -> Step {
        match (self.program, step) {
            // etcd does not repair itself, and links no files for a snapshot.
            (Program::Etcd, Step::Damage(role, ..)) | (_, Step::CutPower(role)) => {
                Step::Kill(*role)
            }
            (Program::Etcd, Step::HangInSnapshot(role)) => Step::Disk(*role, Disk::Hung),
            (_, Step::HangInSync(..)) => Step::Wait(0),
            _ => step.clone(),
        }
    }

    fn prepare(&mut self, step: &Step, before: &Conditions) -> Result<Option<String>, String> {
        match *step {
            Step::Damage(role, file, harm, number) => {
                self.kill(before.member(role));
                let files = self.data(before.member(role)).join("member");
                let done = damage(&files, file, harm, number as usize);
                return done.map(Some).map_err(|error| error.to_string());
            }
            Step::Clock(role, _) if self.program == Program::Kijabi => {
                let loaded = self.host(before.member(role)).has_clock();
                loaded.then_some(()).ok_or("clock rates need a dynamically linked program")?;
            }
            Step::Upgrade(role) => self.upgrade(before.member(role)),
            _ => {}
        }
        Ok(None)
    }
}

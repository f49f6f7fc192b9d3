//! The faults that are in force after some steps, and which members can still work together.

use crate::schedule::{Disk, Link, Names, Step};

/// The worst disks and links with which progress is still required.
const SYNC_MS_MAX: u64 = 700;
const DELAY_MS_MAX: u64 = 200;
const LOSS_PERCENT_MAX: u32 = 5;

/// Whether a member runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Life {
    /// It has run since the cluster last settled.
    #[default]
    Running,
    /// It was started since then.
    Restarted,
    /// It is frozen.
    Paused,
    /// It was ended.
    Down,
}

/// The faults of one member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Whether it runs.
    pub life: Life,
    /// Its disk.
    pub disk: Disk,
    /// Its name server.
    pub names: Names,
    /// By how much its clock is fast.
    pub clock_percent: i32,
    /// How often its address has changed.
    pub moves: usize,
    /// Its links to each member.
    pub links: Vec<Link>,
    /// A file was damaged, so it may not vote until it has repaired itself.
    pub damaged: bool,
    /// It may end by itself: its disk was full, or it is leaving or joining.
    pub may_exit: bool,
    /// Its removal was asked for.
    pub(crate) leaving: bool,
}

/// The faults of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conditions {
    /// By member, not by role.
    pub members: Vec<Member>,
    /// The member that has role 0.
    pub first: usize,
}

impl Member {
    pub(super) fn runs(&self) -> bool {
        matches!(self.life, Life::Running | Life::Restarted)
    }

    pub(super) fn hangs(&self) -> bool {
        matches!(self.disk, Disk::Hung | Disk::HungInSnapshot)
    }

    /// Whether it can be counted on, links aside.
    pub fn works(&self) -> bool {
        let syncs = matches!(self.disk, Disk::Sound | Disk::Slow(..=SYNC_MS_MAX));
        self.runs() && syncs && !self.damaged && !self.may_exit
    }

    /// Whether what it sends arrives, on a connection that exists.
    fn reaches(&self, other: usize) -> bool {
        matches!(
            self.links[other],
            Link::Sound
                | Link::Refused
                | Link::Slow { delay_ms: ..=DELAY_MS_MAX, loss_percent: ..=LOSS_PERCENT_MAX }
        )
    }

    fn dials(&self, other: usize) -> bool {
        matches!(self.names, Names::Sound | Names::Slow(_)) && self.links[other] != Link::Refused
    }

    fn heal(&mut self) {
        (self.disk, self.names, self.clock_percent) = (Disk::Sound, Names::Sound, 0);
        self.links.fill(Link::Sound);
        if !self.runs() {
            self.life = Life::Restarted;
        }
    }
}

impl Conditions {
    /// A cluster without faults.
    pub fn new(members: usize) -> Self {
        let member = Member { links: vec![Link::Sound; members], ..Member::default() };
        Self { members: vec![member; members], first: 0 }
    }

    /// The member that has a role.
    pub fn member(&self, role: usize) -> usize {
        assert!(role < self.members.len(), "the schedule has no member {role}");
        (self.first + role) % self.members.len()
    }

    fn of(&mut self, role: usize) -> &mut Member {
        let member = self.member(role);
        &mut self.members[member]
    }

    /// Takes a step into account.
    pub fn apply(&mut self, step: &Step) {
        match *step {
            Step::Heal => self.members.iter_mut().for_each(Member::heal),
            Step::Settle => {
                for member in &mut self.members {
                    let links = vec![Link::Sound; member.links.len()];
                    *member = Member { moves: member.moves, links, ..Member::default() };
                }
            }
            Step::Kill(role) | Step::CutPower(role) | Step::Stop(role) => {
                self.of(role).life = Life::Down;
            }
            Step::Start(role) => {
                if self.of(role).life == Life::Down {
                    self.of(role).life = Life::Restarted;
                }
            }
            Step::Pause(role) => {
                if self.of(role).runs() {
                    self.of(role).life = Life::Paused;
                }
            }
            Step::OneWay(ref from, ref to, link) => self.set_links(from, to, link),
            Step::Between(ref some, ref others, link) => {
                self.set_links(some, others, link);
                self.set_links(others, some, link);
            }
            Step::Names(role, names) => self.of(role).names = names,
            Step::Move(role) => self.of(role).moves += 1,
            Step::Disk(role, disk) => {
                self.of(role).disk = disk;
                self.of(role).may_exit |= disk == Disk::Full;
            }
            Step::HangInSnapshot(role) => self.of(role).disk = Disk::HungInSnapshot,
            Step::Damage(role, ..) => {
                let member = self.of(role);
                (member.life, member.damaged) = (Life::Down, true);
            }
            Step::Clock(role, percent) => self.of(role).clock_percent = percent,
            Step::Remove(role) => {
                let member = self.of(role);
                (member.leaving, member.may_exit) = (true, true);
            }
            Step::Rejoin(role, _) => {
                let member = self.of(role);
                (member.life, member.leaving, member.may_exit) = (Life::Restarted, false, true);
            }
            Step::FindLeader
            | Step::Wait(_)
            | Step::Hold(_)
            | Step::HangInSync(..)
            | Step::Lead(_)
            | Step::Upgrade(_)
            | Step::Lease(_) => {}
        }
    }

    fn set_links(&mut self, from: &[usize], to: &[usize], link: Link) {
        for from in from {
            for to in to.iter().filter(|to| *to != from) {
                let to = self.member(*to);
                self.of(*from).links[to] = link;
            }
        }
    }

    /// Whether all members work and reach each other.
    pub(crate) fn is_whole(&self) -> bool {
        self.work_together(&self.those(|_| true))
    }

    pub(super) fn those(&self, test: impl Fn(&Member) -> bool) -> Vec<usize> {
        (0..self.members.len()).filter(|at| test(&self.members[*at])).collect()
    }

    pub(super) fn connected(&self, one: usize, others: &[usize]) -> bool {
        let mut others = others.iter().filter(|other| **other != one);
        others.all(|&other| {
            let (here, there) = (&self.members[one], &self.members[other]);
            here.reaches(other) && there.reaches(one) && (here.dials(other) || there.dials(one))
        })
    }

    fn work_together(&self, group: &[usize]) -> bool {
        group.iter().all(|one| self.members[*one].works() && self.connected(*one, group))
    }

    /// The members of all majorities that work and reach each other.
    pub(super) fn majority(&self) -> Vec<usize> {
        let size = self.members.len();
        let group = |bits: u32| (0..size).filter(|at| (bits >> at) & 1 == 1).collect::<Vec<_>>();
        let majorities = (0..1_u32 << size).filter(|bits| bits.count_ones() as usize > size / 2);
        let working = majorities.filter(|bits| self.work_together(&group(*bits)));
        group(working.fold(0, |all, bits| all | bits))
    }

    /// Whether what a majority sends can arrive at `member`, if only through others.
    pub(super) fn may_hear_quorum(&self, member: usize) -> bool {
        let mut heard = vec![member];
        while let Some(next) = self.those(Member::runs).into_iter().find(|from| {
            let links = &self.members[*from].links;
            !heard.contains(from) && heard.iter().any(|to| links[*to] != Link::Cut)
        }) {
            heard.push(next);
        }
        heard.len() > self.members.len() / 2
    }
}

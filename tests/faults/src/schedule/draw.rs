//! Generates fault schedules deterministically from a seed.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::{Disk, File, Harm, Link, Names, Schedule, Step};
use crate::generator;

/// How often a flapping link changes.
const FLAP_MS: u64 = 150;

impl Schedule {
    /// One short fault after another, with no time to recover: kills, pauses, cuts, transfers of
    /// leadership and, if `replace`, replacements. Its waits add up to `span`.
    pub fn rapid(seed: u64, members: usize, span: Duration, replace: bool) -> Self {
        let mut draw = Draw::new(seed, members);
        while draw.waited() < span {
            draw.wait(200, 1500);
            draw.short_fault(replace);
            draw.steps.push(Step::Heal);
        }
        draw.finish(1000)
    }

    /// Episodes of several faults at once, each held until the cluster has made progress. Its
    /// waits add up to `span`; recovery comes on top.
    pub fn combined(seed: u64, members: usize, span: Duration) -> Self {
        let mut draw = Draw::new(seed, members);
        while draw.waited() < span {
            draw.episode();
        }
        let snapshot_count = draw.pick(&[200, 1000, 10_000]);
        draw.finish(snapshot_count)
    }

    /// Both kinds in one, for the simulation: also with power cuts, and with crashes in the middle
    /// of a start, a snapshot or a repair. Its waits under faults add up to `span`.
    pub fn mixed(seed: u64, members: usize, span: Duration) -> Self {
        let mut draw = Draw::new(seed, members);
        let snapshot_count = draw.pick(&[30, 60, 150, 10_000]);
        let mut calm = Duration::ZERO;
        while draw.waited() < span + calm {
            if draw.random.random() {
                draw.steps.push(Step::Lease(draw.random.random_range(2..12)));
            }
            match draw.random.random_range(0..40) {
                0 if snapshot_count < 50 => {
                    let hang = Step::HangInSnapshot(draw.victim());
                    draw.steps.extend([Step::FindLeader, hang, Step::Hold(5000), Step::Settle]);
                }
                1..9 => {
                    for _ in 0..3 {
                        let ms = draw.random.random_range(0..1000);
                        calm += Duration::from_millis(ms);
                        draw.steps.push(Step::Wait(ms));
                        draw.short_fault(true);
                        draw.steps.push(Step::Heal);
                    }
                    draw.steps.push(Step::Settle);
                }
                9..14 => draw.crash_loop(),
                14..17 if members > 1 => draw.bare_majority(),
                17..22 if members > 1 => draw.link_matrix(),
                _ => draw.episode(),
            }
        }
        draw.vary_crashes();
        draw.finish(snapshot_count)
    }

    /// A rolling upgrade. In each mix of versions every member leads once, and one misses enough
    /// entries to need a snapshot.
    pub fn upgrade(seed: u64, members: usize) -> Self {
        let mut draw = Draw::new(seed, members);
        draw.steps.extend([Step::Hold(3000), Step::FindLeader]);
        let first = draw.any();
        for member in (0..members).map(|at| (first + at) % members) {
            let end = draw.pick(&[Step::Stop(member), Step::Kill(member)]);
            draw.steps.extend([Step::Lease(8), end, Step::Upgrade(member), Step::Hold(2000)]);
            draw.steps.push(Step::Settle);
            for leader in 0..members {
                draw.steps.extend([Step::Lead(leader), Step::Hold(1000)]);
            }
            let (leader, absent) = (draw.any(), draw.any());
            draw.steps.extend([Step::Lead(leader), Step::Kill(absent), Step::Hold(5000)]);
            draw.steps.push(Step::Settle);
        }
        draw.finish(100)
    }
}

struct Draw {
    random: StdRng,
    members: usize,
    steps: Vec<Step>,
}

impl Draw {
    fn new(seed: u64, members: usize) -> Self {
        Self { random: generator(seed, 1), members, steps: Vec::new() }
    }

    fn finish(self, snapshot_count: u64) -> Schedule {
        Schedule { members: self.members, snapshot_count: Some(snapshot_count), steps: self.steps }
    }

    fn waited(&self) -> Duration {
        let waits = self.steps.iter().map(|step| match step {
            Step::Wait(ms) | Step::Hold(ms) => *ms,
            _ => 0,
        });
        Duration::from_millis(waits.sum())
    }

    fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.random.random_range(0..of.len())].clone()
    }

    fn any(&mut self) -> usize {
        self.random.random_range(0..self.members)
    }

    /// The leader more often than the others.
    fn victim(&mut self) -> usize {
        if self.random.random_ratio(1, 3) { 0 } else { self.any() }
    }

    fn others(&self, member: usize) -> Vec<usize> {
        (0..self.members).filter(|other| *other != member).collect()
    }

    fn wait(&mut self, least_ms: u64, most_ms: u64) {
        self.steps.push(Step::Wait(self.random.random_range(least_ms..most_ms)));
    }

    fn short_fault(&mut self, replace: bool) {
        let mut one = self.any();
        if self.random.random() {
            self.steps.push(Step::FindLeader);
            one = 0;
        }
        let others = self.others(one);
        let kinds = if self.members == 1 { 8 } else { 16 + 3 * u32::from(replace) };
        match self.random.random_range(0..kinds) {
            0..4 => self.steps.push(Step::Kill(one)),
            4 => self.steps.extend((0..self.members).map(Step::Kill)),
            5..8 => self.steps.push(Step::Pause(one)),
            // The largest minority, which must not serve although its members hear each other.
            9 if self.members > 4 => {
                let (with, rest) = others.split_at((self.members - 1) / 2 - 1);
                self.steps.push(Step::Between([&[one], with].concat(), rest.into(), Link::Cut));
            }
            8..10 => self.steps.push(Step::Between(vec![one], others, Link::Cut)),
            10..12 => self.steps.push(Step::OneWay(vec![one], others, Link::Cut)),
            12 => self.steps.push(Step::OneWay(others, vec![one], Link::Cut)),
            13 => self.steps.push(Step::Between(vec![one], vec![others[0]], Link::Cut)),
            14..16 => {
                let changes = self.random.random_range(2..20);
                for link in [Link::Cut, Link::Sound].into_iter().cycle().take(changes) {
                    self.steps.push(Step::Between(vec![one], others.clone(), link));
                    self.steps.push(Step::Wait(FLAP_MS));
                }
                return;
            }
            _ => return self.steps.extend([Step::Rejoin(one, self.random.random()), Step::Settle]),
        }
        if self.random.random_ratio(1, 4) {
            let next = self.any();
            self.steps.push(Step::Lead(next));
        }
        self.wait(300, 3000);
    }

    fn episode(&mut self) {
        self.steps.push(Step::FindLeader);
        // At most one member loses its data in an episode: with two, writes may rightly be lost.
        let loser = self.victim();
        let loss = (self.members > 1).then(|| self.random.random_range(0..8));
        if loss == Some(0) {
            self.steps.push(Step::Rejoin(loser, self.random.random()));
        }
        for _ in 0..self.random.random_range(1..=2) {
            self.degradation();
        }
        self.wait(0, 2000);
        match loss {
            Some(1) => self.steps.push(Step::Remove(loser)),
            Some(2 | 3) => self.damage(loser),
            _ => {}
        }
        // Mostly as many as a majority survives, sometimes one more.
        let spare = (self.members / 2).saturating_sub(usize::from(matches!(loss, Some(0..4))));
        let more = self.members == 1 || self.random.random_ratio(1, 3);
        for _ in 0..spare + usize::from(more) {
            self.wait(0, 700);
            self.outage();
        }
        self.steps.push(Step::Hold(self.random.random_range(3000..12_000)));
        if self.random.random() {
            self.steps.extend((0..self.members).map(Step::Start));
            self.steps.push(Step::Hold(1000));
        }
        self.steps.push(Step::Settle);
    }

    /// Crashes in the middle of elections, which a slow disk or link draws out.
    fn crash_loop(&mut self) {
        self.steps.push(Step::FindLeader);
        self.degradation();
        let first = self.pick(&[Step::Kill(0), Step::Stop(0), Step::Disk(0, Disk::Full)]);
        self.steps.push(first);
        for _ in 0..self.random.random_range(1..4) {
            let most_ms = self.pick(&[100, 600, 2000]);
            self.wait(0, most_ms);
            let hit = (0..self.members).filter(|_| self.random.random_ratio(3, 4));
            self.steps.extend(hit.map(Step::Kill));
            self.wait(0, 300);
            self.steps.push(Step::Heal);
        }
        self.steps.push(Step::Settle);
    }

    /// Only a bare majority has the latest writes. It crashes, and a damaged one of it returns first.
    fn bare_majority(&mut self) {
        let absent = self.members / 2 + 1..self.members;
        self.steps.push(Step::FindLeader);
        self.steps.extend(absent.clone().map(Step::Kill));
        self.wait(2000, 6000);
        let loser = self.random.random_range(0..absent.start);
        self.steps.extend((0..absent.start).filter(|it| *it != loser).map(Step::Kill));
        self.damage(loser);
        self.steps.extend(absent.map(Step::Start));
        self.steps.extend([Step::Hold(5000), Step::Settle]);
    }

    /// Each pair of members gets links of its own; the leader's are the worst.
    fn link_matrix(&mut self) {
        self.steps.push(Step::FindLeader);
        for one in 0..self.members {
            for other in one + 1..self.members {
                if self.random.random_ratio(if one == 0 { 3 } else { 1 }, 4) {
                    let (from, to) = self.pick(&[(one, other), (other, one)]);
                    let link = self.pick(&[Link::Cut, Link::Cut, Link::Cut, Link::Refused]);
                    self.steps.push(Step::OneWay(vec![from], vec![to], link));
                }
            }
        }
        self.steps.extend([Step::Hold(self.random.random_range(5000..12_000)), Step::Settle]);
    }

    /// A fault of one member or of all, under which they must still work.
    fn degradation(&mut self) {
        let all: Vec<usize> = (0..self.members).collect();
        let hit = if self.random.random() { all.clone() } else { vec![self.victim()] };
        match self.random.random_range(0..if self.members == 1 { 3 } else { 7 }) {
            0 | 1 => {
                let disk = Disk::Slow(self.pick(&[50, 200, 350, 500, 700]));
                self.steps.extend(hit.iter().map(|member| Step::Disk(*member, disk)));
            }
            2 => {
                for member in hit {
                    self.steps.push(Step::Clock(member, self.random.random_range(-10..=10)));
                }
            }
            3 | 4 => {
                let delay_ms = self.pick(&[5, 50, 125, 200]);
                let loss_percent = self.pick(&[0, 0, 1, 5]);
                self.steps.push(Step::Between(hit, all, Link::Slow { delay_ms, loss_percent }));
            }
            5 => {
                let names = Names::Slow(self.pick(&[300, 1000, 5000]));
                self.steps.extend(hit.iter().map(|member| Step::Names(*member, names)));
            }
            _ => self.steps.push(Step::Move(hit[0])),
        }
    }

    /// A fault that takes one member, or some of its links, away.
    fn outage(&mut self) {
        let one = self.victim();
        let mut others = self.others(one);
        if others.len() > 1 && self.random.random() {
            others.remove(self.random.random_range(0..others.len()));
        }
        let steps = match self.random.random_range(0..if self.members == 1 { 7 } else { 15 }) {
            0 | 1 => vec![Step::Kill(one)],
            2 => vec![Step::Stop(one)],
            3 => vec![Step::Pause(one)],
            4 => vec![Step::Disk(one, Disk::Hung)],
            5 => vec![Step::Disk(one, Disk::Full)],
            6 => {
                let all = 0..self.members;
                all.clone().map(Step::Kill).chain(all.map(Step::Start)).collect()
            }
            7 | 8 => vec![Step::Between(vec![one], others, Link::Cut)],
            9 | 10 => vec![Step::OneWay(vec![one], others, self.pick(&[Link::Cut, Link::Refused]))],
            11 | 12 => {
                vec![Step::OneWay(others, vec![one], self.pick(&[Link::Cut, Link::Refused]))]
            }
            13 => {
                let names = self.pick(&[Names::Wrong, Names::Missing]);
                vec![Step::Names(one, names), Step::Kill(one), Step::Start(one)]
            }
            _ => vec![Step::Lead(one), Step::Kill(one)],
        };
        self.steps.extend(steps);
    }

    fn vary_crashes(&mut self) {
        for step in std::mem::take(&mut self.steps) {
            let repairs = matches!(self.steps.last(), Some(Step::Damage(..)));
            match step {
                Step::Kill(one) => {
                    if self.random.random_ratio(1, 6) {
                        self.steps.push(Step::HangInSync(one, self.random.random_range(0..8)));
                    }
                    let crash = self.pick(&[step, Step::CutPower(one), Step::CutPower(one)]);
                    self.steps.push(crash);
                }
                Step::Start(one) if self.random.random_ratio(1, if repairs { 2 } else { 16 }) => {
                    let hang = Step::HangInSync(one, self.random.random_range(0..80));
                    let crash = self.pick(&[Step::Kill(one), Step::CutPower(one)]);
                    self.steps.extend([step.clone(), hang, crash, step]);
                }
                _ => self.steps.push(step),
            }
        }
    }

    fn damage(&mut self, member: usize) {
        let file = self.pick(&[File::Log, File::State, File::Any]);
        let harm = self.pick(&[Harm::Flip, Harm::Cut, Harm::Empty, Harm::Remove]);
        self.steps.push(Step::Damage(member, file, harm, self.random.random()));
        self.steps.push(Step::Start(member));
    }
}

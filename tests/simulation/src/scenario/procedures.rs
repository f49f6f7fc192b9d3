//! Draws the sizes of a cluster, and procedures of its operator during which one machine is absent.

use kijabi_faults::schedule::File;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use super::plan::Op::{self, *};
use super::plan::{KEYS, Plan};

/// Room for the record that each write leaves.
const RECORDS_BYTES: u64 = 192 << 10;

/// Bytes a second. On a slower link, a ping waits too long behind a full window of entries.
const LINK_RATE_MIN: u64 = 48 << 10;

/// The plan, and the flags of all members.
pub fn draw(random: &mut StdRng, members: usize, episodes: u64) -> (Plan, Vec<String>) {
    let value_bytes: u64 = [20, 3000, 6000, 12_000, 24_000][random.random_range(0..5)];
    let quota = RECORDS_BYTES + KEYS * value_bytes * random.random_range(3..6);
    let segment_bytes = (4 * value_bytes).next_multiple_of(16 << 10);
    let flags = [
        format!("--quota-backend-bytes={quota}"),
        format!("--compaction-batch-limit={}", [2, 1000][random.random_range(0..2)]),
        format!("--compaction-sleep-interval={}ms", random.random_range(10..100)),
    ];
    let fixed = ["--compact-near-quota", "--corrupt-check-time=4s", "--bcrypt-cost=4"];
    let mut plan = Plan {
        value_bytes: value_bytes as usize,
        segment_bytes,
        // As docs/guides/store-maintenance.md advises, where sixteen segments are 1 GiB.
        disk_bytes: random.random_ratio(2, 3).then_some(3 * quota + 16 * segment_bytes),
        link_rate: random.random::<bool>().then(|| segment_bytes * random.random_range(5..50)),
        users: random.random_ratio(1, 3),
        steps: Vec::new(),
    };
    let mut order: Vec<usize> = (0..members).collect();
    order.shuffle(random);
    plan.steps =
        if random.random_ratio(1, 3) { growth(random, &order) } else { founding(random, &order) };
    if random.random() {
        plan.steps.extend(second_founding(order[0]));
    }
    for _ in 0..episodes {
        order.shuffle(random);
        let steps = match random.random_range(0..9) {
            0 => restore(random, &order),
            1 => force(random, &order),
            2 => replace(random, &order),
            3 => [vec![off(random, order[0]), Write(5)], emptying(random, &order)].concat(),
            4 => {
                // A repair sets the damaged files aside, and this operator never deletes them.
                plan.disk_bytes = plan.disk_bytes.map(|bytes| bytes + 2 * quota);
                damage(random, &order)
            }
            5 => scarcity(random, &order, &plan),
            6 => refounding(&order),
            _ => bursts(random, &order),
        };
        plan.steps.extend(steps.into_iter().chain([Write(3), Check]));
    }
    plan.steps.extend(calls(order[0]));
    (plan, flags.into_iter().chain(fixed.map(String::from)).collect())
}

fn each(members: &[usize], op: impl FnMut(usize) -> Op) -> Vec<Op> {
    members.iter().copied().map(op).collect()
}

fn off(random: &mut StdRng, member: usize) -> Op {
    if random.random() { Kill(member) } else { CutPower(member) }
}

/// The other calls, while the leader is short of processor time.
fn calls(leader: usize) -> [Op; 4] {
    [Lead(leader), Busy(leader, true), Calls, Busy(leader, false)]
}

/// A founder loses its directory, and returns with its first flags before it gets the right ones.
fn second_founding(member: usize) -> Vec<Op> {
    vec![FoundAgain(member), Wait(3000), Write(3), Empty(member), Start(member), Write(3), Check]
}

/// The cluster grows from one member.
fn growth(random: &mut StdRng, order: &[usize]) -> Vec<Op> {
    let (first, added) = (order[0], each(&order[1..], |it| Add(it, random.random())));
    [vec![Found(first), Write(3)], added, vec![Write(5), Check]].concat()
}

/// All start together, or the second member only after the first has gone.
fn founding(random: &mut StdRng, order: &[usize]) -> Vec<Op> {
    let mut steps = [vec![Start(order[0])], each(&order[2..], Start)].concat();
    if random.random_ratio(1, 3) {
        steps.extend([Write(2), off(random, order[0]), Start(order[1]), Write(5)]);
        steps.extend(emptying(random, order));
    }
    [steps, vec![Start(order[1]), Write(10), Check]].concat()
}

/// The first member is off. The second loses its disk, and meets only a bare majority with the first.
fn emptying(random: &mut StdRng, order: &[usize]) -> Vec<Op> {
    let down = &order[order.len() / 2 + 1..];
    let meeting = vec![Empty(order[1]), Start(order[0]), Start(order[1]), Write(3)];
    [each(down, |it| off(random, it)), meeting, each(down, Start)].concat()
}

/// Half of the time, the absent machine has run an earlier restore of the same file.
fn restore(random: &mut StdRng, order: &[usize]) -> Vec<Op> {
    let (absent, rest) = (order[0], &order[1..]);
    let mut steps = vec![Save];
    if random.random() {
        steps.extend([each(order, Kill), vec![Restore(order.into())], each(order, Start)].concat());
        steps.extend([Write(3), Check]);
    }
    steps.extend([each(rest, Lead), vec![Lead(absent), Write(30)], each(order, Kill)].concat());
    steps.push(Restore(rest.into()));
    steps.extend(random.random::<bool>().then_some(Start(absent)));
    steps.extend(each(rest, Start));
    [steps, vec![Write(5), Start(absent), Wait(4000), Write(5), Empty(absent), Start(absent)]]
        .concat()
}

/// The cluster begins anew with the same flags. The absent machine has a later term and a longer log.
fn refounding(order: &[usize]) -> Vec<Op> {
    let (absent, rest) = (order[0], &order[1..]);
    let old = [each(rest, Lead), vec![Lead(absent), Write(30)], each(order, Kill)].concat();
    let new = vec![Refound(rest.into()), Write(5), Start(absent), Wait(4000), Write(5)];
    [old, new, vec![Empty(absent), Start(absent)]].concat()
}

fn force(random: &mut StdRng, order: &[usize]) -> Vec<Op> {
    let mut steps = [vec![Lead(order[0])], each(order, Kill), vec![Force(order[1])]].concat();
    let returns_before = order[random.random_range(2..order.len())];
    for member in &order[2..] {
        steps.extend((*member == returns_before && random.random()).then_some(Start(order[0])));
        steps.extend([Write(3), Add(*member, random.random())]);
    }
    [steps, vec![Start(order[0]), Wait(3000), Write(3), Add(order[0], random.random())]].concat()
}

/// Removes a member that is absent, or in repair, and adds it anew after its return.
fn replace(random: &mut StdRng, order: &[usize]) -> Vec<Op> {
    let old = order[0];
    let mut steps = vec![off(random, old), Write(5)];
    if random.random() {
        steps.extend([Empty(old), Start(old), Wait(random.random_range(0..300))]);
    }
    [steps, vec![Remove(old), Write(5), Start(old), Wait(3000), Add(old, random.random())]].concat()
}

/// Lasting damage in a minority, and read errors that pass in any others, all while they run.
fn damage(random: &mut StdRng, order: &[usize]) -> Vec<Op> {
    let (damaged, others) = order.split_at(order.len() / 2);
    let mut steps = each(damaged, |it| match random.random_range(0..3) {
        0 => BadSector(it, random.random()),
        1 => Rot(it, File::Log, random.random()),
        _ => Rot(it, File::State, random.random()),
    });
    for member in others {
        steps.push(Wait(random.random_range(0..2000)));
        steps.push(ReadErrors(*member, random.random_range(0..8000)));
    }
    steps.extend([Write(5), Wait(8000), Write(5), Check]);
    // A start reads all of the files, so no damage is left for the next episode.
    steps.extend(damaged.iter().flat_map(|it| [Kill(*it), Start(*it), Check]));
    steps
}

/// One member's disk fills, or it needs a snapshot over a link that takes a while for it.
fn scarcity(random: &mut StdRng, order: &[usize], plan: &Plan) -> Vec<Op> {
    let member = order[0];
    if plan.disk_bytes.is_some() && random.random() {
        let left = random.random_range(0..4 * plan.segment_bytes);
        return vec![Fill(member, Some(left)), Write(80), Fill(member, None)];
    }
    let slow = Throttle(member, Some(LINK_RATE_MIN));
    let lag = if random.random() { off(random, member) } else { Lead(order[1]) };
    vec![lag, slow, Write(100), Start(member), Check, Throttle(member, None)]
}

/// Writes the quota many times over, while members stand still or crash.
fn bursts(random: &mut StdRng, order: &[usize]) -> Vec<Op> {
    let mut burst = |member: usize| {
        let writes = Write(random.random_range(40..140));
        match random.random_ratio(2, 3) {
            true => [Pause(member), writes, Resume(member), WriteAt(member, 3)],
            false => [writes, off(random, member), Write(3), Start(member)],
        }
    };
    order[..3].iter().flat_map(|it| burst(*it)).collect()
}

//! Machine failures: their effect on clients elsewhere, and on leader election.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use kijabi_tests::disk::Disk;
use kijabi_tests::lab::{Lab, MASTERS};
use kijabi_tests::load::{Load, Noticed};
use kijabi_tests::{poll, process};

use super::machine_upgrade;

/// Only so that a test ends; nothing is expected to take so long.
pub(crate) const LIMIT: Duration = Duration::from_secs(120);
/// `RestartSec` of the systemd unit.
const RESTART: Duration = Duration::from_secs(2);
/// Writes after which a load counts as going on.
const WRITES: u64 = 50;
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
pub(crate) const LEASES: [&str; 2] = ["kube-scheduler", "kube-controller-manager"];

/// A fault of one machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// `kijabi` is asked to stop, as by `systemctl stop`.
    Stop,
    /// `kijabi` is killed, and started again as soon as systemd would do it.
    Crash,
    /// `kijabi` is killed; containers run on.
    Kill,
    /// Every process is killed.
    PowerOff,
    /// Packets vanish, connections hang.
    Cut,
    /// `kijabi` stands still, connections are accepted and not answered.
    Pause,
    /// The store's disk takes no more.
    FullDisk,
    /// The store's disk takes this many writes a second.
    SlowDisk(u32),
    /// The machine's time jumps by so many seconds.
    Clock(i32),
}

/// A lab under load, and what has happened in it.
pub(crate) struct Trial<'a> {
    pub(crate) lab: &'a Lab,
    loads: [Load; 2],
    /// When a `kijabi` was gone or stood still, and whose.
    pub(crate) gone: Vec<(String, &'static str)>,
    /// The stores' disks, where faults of disks are to come.
    pub(crate) disks: BTreeMap<&'static str, Disk>,
}

impl<'a> Trial<'a> {
    pub(crate) fn start(lab: &'a Lab) -> Self {
        let load = |machine| Load::start(machine, &lab.place(machine));
        let loads = [load("w1-k8s"), load("w2-k8s")];
        let trial = Self { lab, loads, gone: Vec::new(), disks: BTreeMap::new() };
        trial.wait_for_writes();
        trial
    }

    /// Waits until the clients of both workers write (again).
    pub(crate) fn wait_for_writes(&self) {
        for load in &self.loads {
            let before = load.writes();
            poll::eventually("acknowledged writes", LIMIT, || {
                let writes = load.writes() - before;
                if writes >= WRITES { Ok(()) } else { Err(format!("{writes} of {WRITES}")) }
            });
        }
    }

    pub(crate) fn leader(&self) -> &'static str {
        let leader = || self.lab.store_leader().ok_or_else(|| "nobody leads".to_owned());
        poll::eventually("a leader of the store", LIMIT, leader)
    }

    pub(crate) fn follower(&self) -> &'static str {
        let leader = self.leader();
        MASTERS.into_iter().find(|machine| *machine != leader).expect("there are three")
    }

    pub(crate) fn befall(&mut self, fault: Fault, machine: &'static str) {
        for load in &self.loads {
            load.noticed();
        }
        match fault {
            Fault::Stop => self.lab.signal(machine, "TERM"),
            Fault::Kill | Fault::Crash => self.lab.signal(machine, "KILL"),
            Fault::PowerOff => drop(self.lab.ok(&["halt", machine])),
            Fault::Cut => drop(self.lab.ok(&["cut", machine])),
            Fault::Pause => self.lab.signal(machine, "STOP"),
            Fault::FullDisk => self.disks[machine].fill(),
            Fault::SlowDisk(writes) => {
                let pid = self.lab.pid(machine).expect("it runs");
                self.disks[machine].slow_down(&pid, writes);
            }
            Fault::Clock(seconds) => set_clock(self.lab, machine, seconds),
        }
        // The others can say themselves when they lead no longer.
        if matches!(fault, Fault::Crash | Fault::Kill | Fault::PowerOff | Fault::Pause) {
            self.gone.push((now(), machine));
        }
        if fault == Fault::Crash {
            std::thread::sleep(RESTART);
            self.lab.ok(&["start", machine]);
        }
    }

    /// Ends the fault and waits until the machine takes part again.
    pub(crate) fn mend(&self, fault: Fault, machine: &str) {
        let before = self.version(machine);
        let stopped = || {
            poll::eventually("it has stopped", LIMIT, || {
                self.lab.pid(machine).map_or(Ok(()), |pid| Err(format!("{pid} runs")))
            });
        };
        match fault {
            Fault::Stop => {
                stopped();
                self.lab.ok(&["start", machine]);
            }
            Fault::Crash => {}
            Fault::Kill | Fault::PowerOff => drop(self.lab.ok(&["start", machine])),
            Fault::Cut => drop(self.lab.ok(&["mend", machine])),
            Fault::Pause => self.lab.signal(machine, "CONT"),
            Fault::FullDisk => {
                stopped();
                self.disks[machine].make_room();
                self.lab.ok(&["start", machine]);
            }
            Fault::SlowDisk(_) => {
                self.disks[machine].speed_up(&self.lab.pid(machine).expect("it runs"));
            }
            Fault::Clock(_) => set_clock(self.lab, machine, 0),
        }
        poll::eventually("the machine's own API server is ready again", LIMIT, || {
            self.lab.kubectl(machine, "get --raw=/readyz")
        });
        // A watch of something quiet, whose client was at another server until now.
        let watch = format!("{SECRETS}?watch=1&timeoutSeconds=1&resourceVersion={before}");
        let told = self.lab.kubectl(machine, &format!("get --raw={watch}"));
        assert_eq!(told.as_deref(), Ok(""), "a watch from before the start of {machine}");
        let node = format!("wait --for=condition=Ready --timeout=1s node/{machine}");
        poll::eventually("the node is ready", LIMIT, || self.lab.kubectl(machine, &node));
        self.wait_for_writes();
    }

    /// The present version, from a server that is not on `machine`.
    fn version(&self, machine: &str) -> String {
        let other = MASTERS.into_iter().find(|other| *other != machine).expect("there are three");
        let list = poll::eventually("a list", LIMIT, || {
            self.lab.kubectl(other, &format!("get --raw={SECRETS}"))
        });
        let list: serde_json::Value = serde_json::from_str(&list).expect("a list");
        list["metadata"]["resourceVersion"].as_str().expect("a list has one").to_owned()
    }

    /// What the clients that noticed most have noticed.
    pub(crate) fn noticed(&self) -> Noticed {
        let [first, second] = self.loads.each_ref().map(Load::noticed);
        Noticed {
            writes: first.writes + second.writes,
            silence: first.silence.max(second.silence),
            relists: first.relists + second.relists,
            out_of_order: first.out_of_order + second.out_of_order,
            ..Noticed::default()
        }
    }

    /// Stops the load, and checks that every acknowledged write was stored and delivered to the watch.
    pub(crate) fn end(self) {
        for load in self.loads {
            let noticed = load.end();
            assert!(noticed.lost.is_empty(), "acknowledged, but not there: {:?}", noticed.lost);
            assert!(noticed.untold.is_empty(), "no event of versions {:?}", noticed.untold);
        }
        for lease in LEASES {
            one_leads_at_a_time(self.lab, lease, &self.gone);
        }
    }
}

/// Where a machine that was started for it reads how wrong its clock is, in seconds.
pub(crate) fn clock_file(lab: &Lab, machine: &str) -> String {
    format!("{}.clock", lab.data(machine))
}

pub(crate) fn set_clock(lab: &Lab, machine: &str, seconds: i32) {
    std::fs::write(clock_file(lab, machine), format!("{seconds:+}")).expect("write the offset");
}

/// The time as logs have it.
pub(crate) fn now() -> String {
    let time = process::succeed(Command::new("date").args(["-u", "+%FT%T.%6NZ"]));
    time.trim().to_owned()
}

/// By the logs of all machines, whose clock is the same here. Returns when who became the leader.
pub(crate) fn one_leads_at_a_time(
    lab: &Lab,
    lease: &str,
    gone: &[(String, &'static str)],
) -> BTreeMap<String, &'static str> {
    let mut changes: Vec<(String, &'static str, bool)> =
        gone.iter().map(|(time, machine)| (time.clone(), *machine, false)).collect();
    for machine in MASTERS {
        for (text, leads) in [("became leader", true), ("no longer leader", false)] {
            let times = lab.logged(machine, &format!("{text} lease=\"{lease}\""));
            changes.extend(times.into_iter().map(|time| (time, machine, leads)));
        }
    }
    changes.sort();
    let (mut leader, mut terms) = (None, BTreeMap::new());
    for (time, machine, leads) in &changes {
        if *leads {
            let other = leader.filter(|leader| leader != machine);
            assert_eq!(other, None, "{machine} leads {lease}, too, at {time}: {changes:?}");
            leader = Some(*machine);
            terms.insert(time.clone(), *machine);
        } else if leader == Some(*machine) {
            leader = None;
        }
    }
    assert!(!terms.is_empty(), "nobody has ever led {lease}");
    terms
}

/// Cuts off the store's leader, kills the next one, powers off one that does not lead. Then all get a
/// newer version, one after the other.
pub(crate) fn clients_go_on_while_machines_fail(lab: &Lab) {
    let mut trial = Trial::start(lab);
    for (fault, leads) in [(Fault::Cut, true), (Fault::Kill, true), (Fault::PowerOff, false)] {
        let machine = if leads { trial.leader() } else { trial.follower() };
        trial.befall(fault, machine);
        trial.wait_for_writes();
        if fault == Fault::Cut {
            // Somebody else schedules, and the worker's agent has found another API server.
            let other = MASTERS.into_iter().find(|other| *other != machine).expect("three");
            runs_a_new_pod(lab, other, "in-need");
        }
        trial.mend(fault, machine);
        let noticed = trial.noticed();
        assert_eq!(
            (noticed.relists, noticed.out_of_order),
            (0, 0),
            "{fault:?} of {machine}: relists, and events out of order"
        );
    }
    machine_upgrade::machines_get_a_newer_version_one_by_one(&mut trial);
    trial.end();
    machine_upgrade::a_worker_is_upgraded_under_its_pods(lab);
}

pub(crate) fn runs_a_new_pod(lab: &Lab, asked: &str, name: &str) {
    let image = "--image=localhost/echo-hname:v1 --image-pull-policy=Never";
    let place = r#"--overrides={"spec":{"nodeSelector":{"kubernetes.io/hostname":"w1-k8s"}}}"#;
    poll::eventually("a pod can be made", LIMIT, || {
        let made = lab.kubectl(asked, &format!("run {name} {image} {place}"));
        made.or_else(|error| if error.contains("AlreadyExists") { Ok(error) } else { Err(error) })
    });
    poll::eventually("the pod runs", LIMIT, || {
        let phase = lab.kubectl(asked, &format!("get pod {name} -o jsonpath={{.status.phase}}"))?;
        if phase == "Running" { Ok(()) } else { Err(phase) }
    });
}

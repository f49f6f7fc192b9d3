//! Measures client stalls and leaderless time for each fault, for `docs/reference/figures.md`.

use std::path::Path;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kijabi_tests::disk::Disk;
use kijabi_tests::lab::{Lab, MASTERS};
use kijabi_tests::poll;

use super::machine_faults::{
    Fault, LEASES, LIMIT, Trial, clock_file, now, one_leads_at_a_time, set_clock,
};

/// The duration of a fault that causes no change of leader.
const LASTS: Duration = Duration::from_secs(8);
/// Until clients have gone back to the server that they prefer.
const BACK: Duration = Duration::from_secs(5);
/// Sets a program's wall clock, but no monotonic one; Debian's package `libfaketime` has it.
const WRONG_CLOCK: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1";

#[test]
#[ignore = "takes minutes; for figures"]
#[allow(clippy::print_stdout, reason = "its result")]
fn figures_of_faults() {
    let lab = Lab::start(3, 2);
    let disks = MASTERS.map(|machine| (machine, on_a_disk_of_its_own(&lab, machine)));
    let mut trial = Trial::start(&lab);
    trial.disks = disks.into();
    println!(
        "| fault | on the store's | without a write | when it is over | without a scheduler | without controllers | relists |"
    );
    println!("|---|---|---|---|---|---|---|");
    for fault in [
        Fault::Stop,
        Fault::Crash,
        Fault::Kill,
        Fault::PowerOff,
        Fault::Cut,
        Fault::Pause,
        Fault::SlowDisk(10),
        Fault::FullDisk,
    ] {
        for leads in [true, false] {
            println!("{}", row(&mut trial, fault, leads));
        }
    }
    trial.end();
}

/// Separate from the others, because with skewed clocks the logs do not show who led when.
#[test]
#[ignore = "takes minutes; for figures; needs Debian's libfaketime"]
#[allow(clippy::print_stdout, reason = "its result")]
fn figures_of_wrong_clocks() {
    let lab = Lab::start(3, 2);
    let mut trial = Trial::start(&lab);
    for machine in MASTERS {
        trial.befall(Fault::Kill, machine);
        let file = clock_file(&lab, machine);
        set_clock(&lab, machine, 0);
        lab.ok(&[
            "start",
            machine,
            &format!("LD_PRELOAD={WRONG_CLOCK}"),
            &format!("FAKETIME_TIMESTAMP_FILE={file}"),
            "FAKETIME_CACHE_DURATION=1",
            "FAKETIME_DONT_FAKE_MONOTONIC=1",
        ]);
        ready(&lab, machine);
        trial.wait_for_writes();
    }
    trial.wait_for_offices();
    let before = trial.changes_of_office();
    for seconds in [600, -600] {
        for leads in [true, false] {
            println!("{}", row(&mut trial, Fault::Clock(seconds), leads));
        }
    }
    assert_eq!(trial.changes_of_office(), before, "an office has changed hands for a wrong clock");
    trial.end();
}

/// One fault from its beginning to its end.
fn row(trial: &mut Trial<'_>, fault: Fault, leads: bool) -> String {
    trial.wait_for_offices();
    let leader = trial.leader();
    // If another one, then the one that schedules.
    let scheduler = MASTERS.into_iter().find(|it| trial.has_office(LEASES[0], it).is_some());
    let other = scheduler.filter(|machine| *machine != leader);
    let machine = if leads { leader } else { other.unwrap_or_else(|| trial.follower()) };
    let began = now();
    let offices = LEASES.map(|lease| trial.has_office(lease, machine));
    trial.befall(fault, machine);
    trial.wait_for_writes();
    let takes_office = !matches!(fault, Fault::SlowDisk(_) | Fault::Clock(_));
    let goes_on = matches!(fault, Fault::Stop | Fault::FullDisk);
    let without = offices.map(|had| {
        had.filter(|_| takes_office).map_or_else(
            || "its was elsewhere".to_owned(),
            |lease| format!("{:.1} s", trial.without_holder(lease, machine, &began, goes_on)),
        )
    });
    if !takes_office {
        std::thread::sleep(LASTS);
    }
    let during = trial.noticed();
    trial.mend(fault, machine);
    std::thread::sleep(BACK);
    let after = trial.noticed();
    assert_eq!(during.out_of_order + after.out_of_order, 0, "events out of order");
    format!(
        "| {fault:?} | {} | {} ms | {} ms | {} | {} | {} |",
        if leads { "leader" } else { "follower" },
        during.silence.as_millis(),
        after.silence.as_millis(),
        without[0],
        without[1],
        during.relists + after.relists,
    )
}

impl Trial<'_> {
    /// Waits until each lease has a holder.
    fn wait_for_offices(&self) {
        for lease in LEASES {
            poll::eventually("somebody has the office", LIMIT, || {
                let get = "get lease -n kube-system -o jsonpath={.spec.holderIdentity}";
                let holder = self.lab.kubectl("m-k8s", &format!("{get} {lease}"))?;
                if holder.is_empty() { Err(format!("nobody has {lease}")) } else { Ok(()) }
            });
        }
    }

    fn changes_of_office(&self) -> [usize; 2] {
        LEASES.map(|lease| one_leads_at_a_time(self.lab, lease, &self.gone).len())
    }

    /// The lease, if the machine has it now.
    fn has_office(&self, lease: &'static str, machine: &str) -> Option<&'static str> {
        let terms = one_leads_at_a_time(self.lab, lease, &self.gone);
        let (_, last) = terms.last_key_value().expect("somebody led");
        (*last == machine).then_some(lease)
    }

    /// Seconds for which the machine's lease had no holder after its fault; `goes_on` if the
    /// machine kept working for a while.
    fn without_holder(&self, lease: &str, machine: &str, began: &str, goes_on: bool) -> f64 {
        let next = poll::eventually("somebody else has the office", LIMIT, || {
            let terms = one_leads_at_a_time(self.lab, lease, &self.gone);
            let (time, _) = terms.last_key_value().expect("somebody led");
            if time.as_str() > began { Ok(time.clone()) } else { Err(format!("{terms:?}")) }
        });
        let at = |text: &str| text.parse::<Timestamp>().expect("a time of a log").as_millisecond();
        // It may have gone on until it said that it no longer does. One that is cut off says so, too,
        // but nobody has seen its work since.
        let stopped = self.lab.logged(machine, &format!("no longer leader lease=\"{lease}\""));
        let stopped = stopped.into_iter().rfind(|time| time.as_str() > began && *time < next);
        let from = stopped.filter(|_| goes_on).unwrap_or_else(|| began.to_owned());
        (at(&next) - at(&from)) as f64 / 1_000.0
    }
}

fn ready(lab: &Lab, machine: &str) {
    poll::eventually("ready again", LIMIT, || lab.kubectl(machine, "get --raw=/readyz"));
}

/// The folder of the store becomes a disk while the machine is off.
fn on_a_disk_of_its_own(lab: &Lab, machine: &str) -> Disk {
    lab.ok(&["halt", machine]);
    let disk = Disk::replace(&Path::new(&lab.data(machine)).join("store"));
    lab.ok(&["start", machine]);
    ready(lab, machine);
    disk
}

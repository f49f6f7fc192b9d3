//! Converts k3s' snapshot schedule, which is on by default, to a backup schedule.

use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::ToSpan as _;
use kijabi_bucket::Location;
use kijabi_model::cron::{self, Schedule};

use super::ledger::{Ledger, Outcome};
use crate::cli::machine::Machine;

const CRON: &str = "etcd-snapshot-schedule-cron";
const DIRECTORY: &str = "etcd-snapshot-dir";
const OFF: &str = "etcd-disable-snapshots";
const RETENTION: &str = "etcd-snapshot-retention";
const S3: &str = "etcd-s3";
pub(super) const SETTINGS: [&str; 5] = [CRON, DIRECTORY, OFF, RETENTION, S3];

/// The defaults of `--backup-every` and `--backup-keep` are k3s', too.
pub(super) fn carry(ledger: &mut Ledger, machine: &mut Machine, server: &Path) {
    if ledger.is_given("backup-dir") {
        ledger.settle(OFF, Outcome::Overridden);
        ledger.settle(S3, Outcome::Overridden);
    }
    if ledger.take_switch(OFF) {
        for name in SETTINGS {
            ledger.settle(name, Outcome::NotNeeded);
        }
        return;
    }
    if let Some(schedule) = ledger.take::<String>(CRON, "backup-every") {
        match mean_interval(&schedule) {
            Some(every) => machine.backup_every = kijabi_duration::format(every),
            None => {
                ledger.refuse(CRON, "it gives no interval; give --backup-dir and --backup-every");
            }
        }
    }
    if let Some(count) = ledger.take::<u32>(RETENTION, "backup-keep") {
        machine.backup_keep = if count == 0 { u32::MAX } else { count };
    }
    let mut old: Option<PathBuf> = ledger.take(DIRECTORY, "backup-dir");
    if old
        .take_if(|it| it.is_relative() || it.starts_with(server.parent().unwrap_or(server)))
        .is_some()
    {
        ledger.lose(DIRECTORY, "k3s' own directory is only read");
    }
    let directory =
        old.map_or_else(|| machine.data.data_dir.join("backups"), |it| it.join("kijabi"));
    machine.backup_dir.get_or_insert(Location::File(directory));
}

/// The mean time between two runs over 52 weeks.
pub(super) fn mean_interval(schedule: &str) -> Option<Duration> {
    const DAYS: usize = 364;
    let fields = match cron::parse(schedule).ok()?.0 {
        Schedule::Every(seconds) => return Some(Duration::from_secs(seconds.unsigned_abs())),
        Schedule::Fields(fields) => fields,
    };
    let has = |set: u64, number: i8| set & (1 << number) != 0;
    let days = jiff::civil::date(2001, 1, 1).series(1.day()).take(DAYS).filter(|date| {
        let day = has(fields.days, date.day());
        let weekday = has(fields.weekdays, date.weekday().to_sunday_zero_offset());
        has(fields.months, date.month())
            && if fields.any_day { day && weekday } else { day || weekday }
    });
    let runs = days.count() * (fields.hours.count_ones() * fields.minutes.count_ones()) as usize;
    Some(Duration::from_secs((DAYS * 86_400).checked_div(runs)? as u64))
}

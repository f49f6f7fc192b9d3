//! Decides whose data may be continued when etcd's members differ. No I/O.
//!
//! A member is outvoted if a majority of all voters agrees against it. Any other difference stops
//! the takeover, because nothing says who is right.

use crate::backup::etcd_data::Comparison;
use crate::backup::origin::Log;

pub(super) struct Agreement<'a> {
    /// The voters that take part.
    pub(super) present: Vec<&'a Log>,
    /// How many there are, with the absent ones.
    pub(super) voters: usize,
}

fn compare(one: &Log, other: &Log) -> Comparison {
    match (&one.data, &other.data) {
        (Some(a), Some(b)) if one.member_id != other.member_id => a.compare(b),
        _ => Comparison::Impossible,
    }
}

fn differ(one: &Log, other: &Log) -> bool {
    matches!(compare(one, other), Comparison::Different(_))
}

impl Agreement<'_> {
    pub(super) fn is_outvoted(&self, log: &Log) -> bool {
        let against = || self.present.iter().filter(|it| differ(it, log));
        against().any(|one| 2 * against().filter(|it| !differ(it, one)).count() > self.voters)
    }

    /// An alarm bars a member, but its data still counts as evidence: etcd names whoever differs
    /// from the leader, which may be the damaged one.
    pub(super) fn may_stand(&self, log: &Log) -> bool {
        let known = self.present.iter().filter_map(|it| Some((it.last, it.data.as_ref()?)));
        let newest = known.max_by_key(|(last, data)| (*last, data.corrupt.len()));
        let is_alarmed = newest.is_some_and(|(_, data)| data.corrupt.contains(&log.member_id));
        self.voters == 1 || !(is_alarmed || self.is_outvoted(log))
    }

    pub(super) fn is_confirmed(&self, log: &Log) -> bool {
        self.voters == 1 || self.present.iter().any(|it| compare(it, log) == Comparison::Equal)
    }

    /// Why the candidate cannot be elected yet.
    pub(super) fn objection(
        &self,
        candidate: &Log,
        name: impl Fn(u64) -> String,
    ) -> Option<String> {
        self.present.iter().filter(|it| !self.is_outvoted(it)).find_map(|other| {
            let what = match compare(candidate, other) {
                Comparison::Equal | Comparison::Impossible => return None,
                Comparison::Pending => "have yet to compare their data".to_owned(),
                Comparison::Different(what) => format!(
                    "have different data ({what}), and no majority says which is right: start the \
                     other members, or stop the damaged one"
                ),
            };
            Some(format!("{} and {} {what}", name(candidate.member_id), name(other.member_id)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::etcd_data::{Data, Digest, Span};
    use crate::history::digest;

    /// Who could be elected, if each member has one letter for each revision.
    fn electable(voters: usize, values: &[&str], corrupt: &[u64]) -> Vec<u64> {
        let span = |n: usize| Span { applied: n as u64, compacted: 0, revision: n as i64 };
        let log = |(member_id, text): (u64, &&str)| {
            let keys = |n| Some(digest(&text.as_bytes()[..n]));
            let up_to = |n| Digest { span: span(n), keys: keys(n), ..Digest::default() };
            let digests = (0..=text.len()).map(up_to).collect();
            let corrupt = corrupt.iter().copied().collect();
            let data = Some(Data { span: span(text.len()), corrupt, digests });
            Log { member_id, data, ..Log::default() }
        };
        let logs: Vec<Log> = (0..).zip(values).map(log).collect();
        let all = Agreement { present: logs.iter().collect(), voters };
        let may_win =
            |it: &&Log| all.may_stand(it) && all.objection(it, |_| String::new()).is_none();
        logs.iter().filter(may_win).map(|it| it.member_id).collect()
    }

    #[test]
    fn only_a_majority_of_all_voters_settles_a_difference() {
        assert_eq!(electable(3, &["ab", "ab", "xbc"], &[]), [0, 1]);
        assert_eq!(electable(3, &["ab", "a", "xb"], &[]), [0, 1]);
        assert_eq!(electable(3, &["ab", "a", "ax"], &[]), [1], "one that lags settles nothing");
        assert_eq!(electable(5, &["a", "a", "a", "x", "y"], &[]), [0, 1, 2]);
        assert!(electable(3, &["a", "x"], &[]).is_empty());
        assert!(electable(3, &["a", "x", "y"], &[]).is_empty());
        assert!(electable(5, &["a", "a", "x"], &[]).is_empty());
    }

    #[test]
    fn an_alarm_bars_a_member_and_proves_nobody_right() {
        assert_eq!(electable(3, &["a", "a"], &[1]), [0]);
        assert_eq!(electable(1, &["a"], &[0]), [0]);
        assert!(electable(3, &["a", "x"], &[1]).is_empty());
    }
}

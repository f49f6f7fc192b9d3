//! The scenarios of the suite's section `loads`: what etcd's users do, with every response checked.
//!
//! The scenarios of a group share a store, in order. Each prepares what it needs and can run alone.

mod aged;
mod auth;
mod channel;
mod churn;
mod data;
mod gateway;
mod guarded;
mod leases;
mod reads;
mod sparse;
mod target;
mod watches;
mod writes;
mod ycsb;

use futures::future::LocalBoxFuture;
use indicatif::HumanCount;

pub(crate) use self::churn::Churn;
use self::data::Keys;
pub use self::data::value;
use self::reads::{Query, read};
use self::target::config_maps;
pub use self::target::{ApiServer, Measured, Measurement, Target, Verb};

const FEW: Keys = Keys::new("/small/", 10_000, 256);
const MANY: Keys = Keys::new("/small/", 100_000, 256);
const LISTED: Keys = Keys::new("/listed/", 10_000, 256);
const LARGE: Keys = Keys::new("/large/", 40_000, 4_096);
const BLOBS: Keys = Keys::new("/blobs/", 300, 100_000);
const NEW: Keys = Keys::new("/new/", 10_000_000, 256);

pub(crate) struct Scenario {
    /// A number in braces shrinks with the load.
    pub(crate) pattern: &'static str,
    /// The same scenario with a tenth of the keys, revisions, leases or watches.
    pub(crate) tenth: Option<&'static str>,
    run: fn(&Target) -> LocalBoxFuture<'_, Measured>,
}

/// What a group needs besides a running store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Needs {
    Nothing,
    Ageing,
    Tls,
    SlowSyncs,
    ApiServer,
    Generator,
}

pub(crate) struct Group {
    pub(crate) name: &'static str,
    pub(crate) needs: Needs,
    pub(crate) scenarios: &'static [Scenario],
}

impl Scenario {
    /// Its name at this share of its size.
    pub(crate) fn name(&self, percent: u32) -> String {
        let part = |text: &str| match text.replace(',', "").parse::<usize>() {
            Ok(nominal) => HumanCount(target::scaled(nominal, percent) as u64).to_string(),
            Err(_) => text.to_owned(),
        };
        self.pattern.split(['{', '}']).map(part).collect()
    }

    /// Fails at the first error or wrong response.
    pub(crate) async fn measure(&self, target: &Target) -> Measured {
        let run = self.run;
        let measured = target.on_thread(async move |target| {
            target.settle().await;
            run(target).await
        });
        measured.await
    }
}

/// Rows of `name [the name of its tenth] => function(its arguments after the target)`.
macro_rules! group {
    (@tenth) => { None };
    (@tenth $tenth:literal) => { Some($tenth) };
    ($group:literal, $needs:ident:
     $($name:literal $([$tenth:literal])? => $($function:ident)::+($($argument:expr),*),)+) => {
        Group { name: $group, needs: Needs::$needs, scenarios: &[$(Scenario {
            pattern: $name,
            tenth: group!(@tenth $($tenth)?),
            run: |target| Box::pin($($function)::+(target, $($argument),*)),
        }),+] }
    };
}

pub(crate) static GROUPS: &[Group] = &[
    group! { "writes", Nothing:
        "put, 1 client" => writes::put(NEW, 1),
        "put under compaction" => writes::put_under_compaction(FEW),
        "put, {1,000} clients" => writes::put(NEW, 1_000),
        "put of one key" => writes::put(Keys::new("/hot/", 1, 256), 64),
        "put in JSON" => gateway::put(FEW),
        "compare-and-swap" => writes::compare_and_swap(),
        "contended lock" => writes::contended_lock(),
        "delete {1,000} keys" => writes::delete_ranges(),
        "put of 1 MB" => writes::put(Keys::new("/huge/", 100, 1_000_000), 4),
    },
    group! { "key counts", Nothing:
        "get among {10,000} keys" => read(FEW, Query::Get, 64),
        "page of 500 among {10,000} keys" => read(FEW, Query::Page(500), 6),
        "count of {10,000} keys" => read(FEW, Query::Count, 6),
        "put among {10,000} keys" => writes::overwrite(FEW),
        "get among {100,000} keys" ["get among {10,000} keys"] => read(MANY, Query::Get, 64),
        "page of 500 among {100,000} keys" ["page of 500 among {10,000} keys"]
            => read(MANY, Query::Page(500), 6),
        "count of {100,000} keys" ["count of {10,000} keys"] => read(MANY, Query::Count, 6),
        "list of 100 among {100,000} keys" => read(MANY, Query::Span(100), 12),
        "put among {100,000} keys" ["put among {10,000} keys"] => writes::overwrite(MANY),
        "quiet client beside sorted ranges" => reads::beside(MANY, Query::Newest),
        "quiet client beside big lists" => reads::beside(MANY, Query::Span(40_000)),
        "quiet client beside slow readers" => reads::beside_slow_readers(MANY),
    },
    group! { "small values", Nothing:
        "get, 1 client" => read(LISTED, Query::Get, 1),
        "serializable get" => read(LISTED, Query::SerializableGet, 64),
        "transaction of two gets" => read(LISTED, Query::TwoGets, 64),
        "100 small values" => read(LISTED, Query::Span(100), 12),
        "all small values" => read(LISTED, Query::All, 3),
        "RangeStream of small values" => read(LISTED, Query::Stream, 3),
        "keys only, small values" => read(LISTED, Query::KeysOnly, 3),
        "the key changed last" => read(LISTED, Query::Newest, 3),
        "keys changed since a revision" => read(LISTED, Query::ChangedSince, 3),
        "list in JSON" => gateway::list(LISTED),
    },
    group! { "large values", Nothing:
        "keys only, large values" => read(LARGE, Query::KeysOnly, 3),
        "100 large values" => read(LARGE, Query::Span(100), 12),
        "RangeStream of large values" => read(LARGE, Query::Stream, 1),
        "all large values" => read(LARGE, Query::All, 1),
        "snapshot" => reads::snapshot(LARGE),
        "transaction of a put and a sorted range" => reads::put_and_sort(LARGE),
        "get of 100 KB" => read(BLOBS, Query::Get, 6),
        "put of 100 KB under compaction" => writes::put_under_compaction(BLOBS),
    },
    group! { "aged", Ageing:
        "restore" => aged::restore(),
        "aged: list of 1" => read(aged::SMALL, Query::Span(1), 64),
        "aged: list of 10" => read(aged::SMALL, Query::Span(10), 12),
        "aged: list of 100" => read(aged::SMALL, Query::Span(100), 12),
        "aged: list of 1,000" => read(aged::SMALL, Query::Span(1_000), 6),
        "aged: list of all" => read(aged::SMALL, Query::All, 1),
        "aged: get of 16 KiB" => read(aged::LARGE, Query::Get, 12),
        "aged: all values of 16 KiB" => read(aged::LARGE, Query::All, 1),
        "aged: HashKV" => aged::hash(),
        "aged: compaction" => aged::compact(),
        "aged: compaction that removes nothing" => aged::compact_nothing(),
        "aged: compaction after a large deletion" => aged::compact_deleted(aged::LARGE),
        "aged: put" => writes::overwrite(aged::SMALL),
    },
    group! { "histories", Nothing:
        "compaction of {3,000} revisions of a key" => aged::compact_one_key(3_000),
        "compaction of {30,000} revisions of a key" ["compaction of {3,000} revisions of a key"]
            => aged::compact_one_key(30_000),
        "first key after {4,000} tombstones" => aged::queue_head(4_000),
        "first key after {40,000} tombstones" ["first key after {4,000} tombstones"]
            => aged::queue_head(40_000),
        "get beside no long apply" => reads::beside_apply(0, false),
        "get beside a long apply" => reads::beside_apply(40_000, false),
        "serializable get beside no long apply" => reads::beside_apply(0, true),
        "serializable get beside a long apply" => reads::beside_apply(40_000, true),
    },
    group! { "watches", Nothing:
        "events to {100} watches" => watches::fan_out(10, 100, false),
        "events to {1,000} watches" ["events to {100} watches"] => watches::fan_out(10, 1_000, false),
        "events with prev_kv to {300} streams" => watches::fan_out(300, 300, true),
        "{900} prefix watches on one stream" => watches::disjoint(900, 10),
        "{5,000} watches on one stream" => watches::disjoint(5_000, 1),
        "{50,000} watches on one stream" ["{5,000} watches on one stream"]
            => watches::disjoint(50_000, 1),
        "{600} watches of a key resume" => watches::resume(600, 1),
        "{100} watches of a prefix resume" => watches::resume(100, 200),
        "replay of a hot key with prev_kv" => watches::replay(1, 3, true),
        "replay of a prefix to 30 streams" => watches::replay(5_000, 30, false),
        "put beside slow watchers" => watches::slow_watchers(),
        "guarded transactions with a prev_kv watcher" => guarded::updates(),
    },
    group! { "clientv3", Generator:
        "sparse watches on {100} connections" => sparse::watches(100),
    },
    group! { "leases", Nothing:
        "{2,000} leases expire" => leases::expiry(2_000),
        "renewals of {2,000} leases on one stream" => leases::one_stream(2_000, false),
        "renewals of {20,000} leases on one stream" ["renewals of {2,000} leases on one stream"]
            => leases::one_stream(20_000, false),
        "renewals on one stream to a follower" => leases::one_stream(2_000, true),
        "renewals on {300} streams" => leases::many_streams(300),
        "lease grant" => leases::grants(),
    },
    group! { "slow disk", SlowSyncs:
        "one client holds {50,000} leases" => leases::hold(50_000),
    },
    group! { "users", Tls:
        "put with TLS and a user" => auth::put(),
    },
    group! { "logins", Tls:
        "{50} logins beside a quiet client" => auth::logins(50),
    },
    group! { "YCSB", Nothing:
        "YCSB A" => ycsb::run(ycsb::A),
        "YCSB B" => ycsb::run(ycsb::B),
        "YCSB C" => ycsb::run(ycsb::C),
        "YCSB F" => ycsb::run(ycsb::F),
        "YCSB D" => ycsb::run(ycsb::D),
        "YCSB E" => ycsb::run(ycsb::E),
    },
    group! { "kube-apiserver", ApiServer:
        "kube-apiserver creates and deletes" => config_maps(Verb::CreateAndDelete),
        "kube-apiserver updates" => config_maps(Verb::Update),
        "kube-apiserver gets" => config_maps(Verb::Get),
    },
];

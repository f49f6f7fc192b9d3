//! Fetches what the rules request until they request nothing new. Each query is sent once.

use std::collections::BTreeSet;

use futures::{StreamExt as _, stream};
use serde_json::{Value, json};

use super::facts::{Facts, Query, ReadError};
use super::nodes;
use crate::limits;
use crate::session::{METADATA, Session, code_of};

pub(super) struct Fetcher<'a> {
    session: &'a Session,
    pub(super) facts: Facts,
}

impl<'a> Fetcher<'a> {
    pub(super) fn new(session: &'a Session, scope: &str) -> Self {
        let (now, is_past) = (session.now(), session.at.is_some());
        Self { session, facts: Facts { now, is_past, scope: scope.into(), ..Facts::default() } }
    }

    pub(super) async fn run<T>(&mut self, rule: impl Fn(&Facts) -> T) -> T {
        self.run_each(&[()], |facts, ()| rule(facts)).await.remove(0)
    }

    /// The rule's result for each subject. It runs again only for those that lacked something.
    pub(super) async fn run_each<S, T>(
        &mut self,
        subjects: &[S],
        rule: impl Fn(&Facts, &S) -> T,
    ) -> Vec<T> {
        let mut results: Vec<Option<T>> = subjects.iter().map(|_| None).collect();
        for round in 1..=limits::READ_ROUNDS {
            let mut wanted = BTreeSet::new();
            for (subject, slot) in subjects.iter().zip(&mut results).filter(|it| it.1.is_none()) {
                let (result, lacking) = (rule(&self.facts, subject), self.facts.wanted.take());
                if lacking.is_empty() || round == limits::READ_ROUNDS {
                    *slot = Some(result);
                } else {
                    wanted.extend(lacking);
                }
            }
            if wanted.is_empty() {
                break;
            }
            self.learn(wanted).await;
        }
        results.into_iter().flatten().collect()
    }

    async fn learn(&mut self, queries: BTreeSet<Query>) {
        let reads = stream::iter(queries).map(async |query| {
            let read = self.read(&query).await;
            (
                query,
                read.map_err(|error| ReadError {
                    code: code_of(&error),
                    message: error.to_string(),
                }),
            )
        });
        let all: Vec<_> = reads.buffer_unordered(limits::CONCURRENCY).collect().await;
        self.facts.known.extend(all);
    }

    async fn read(&self, query: &Query) -> anyhow::Result<Value> {
        let session = self.session;
        // These reads go to a node, which may be unreachable.
        let timeout =
            if self.facts.is_brief { limits::LOG_TIMEOUT.1 } else { limits::LOG_TIMEOUT.0 };
        Ok(match query {
            Query::Log(path) => String::from_utf8_lossy(
                &tokio::time::timeout(timeout, session.bytes(path, "*/*")).await??,
            )
            .into(),
            Query::Json(path) if path.starts_with("/apis/metrics.") => {
                tokio::time::timeout(timeout, session.get(path)).await??
            }
            Query::Json(path) => session.get(path).await?,
            Query::Metadata(path) => serde_json::from_slice(&session.bytes(path, METADATA).await?)?,
            Query::MetadataList(path) => json!({"items": session.list_metadata(path).await?}),
            Query::Refusals(path) => {
                json!({"items": Box::pin(nodes::refusals(session, &session.get(path).await?)).await?})
            }
        })
    }
}

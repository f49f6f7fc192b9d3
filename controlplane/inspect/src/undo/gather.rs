//! Performs the API reads that the planner requests.

use anyhow::bail;
use futures::{StreamExt as _, stream};
use http::Method;
use serde_json::Value;

use super::planning::facts::{Answer, Facts, Read, View, evaluate};
use super::planning::plan::Plan;
use super::planning::{self, Request, Subject};
use crate::history_api::{Changes, Extent, Filter};
use crate::resources::{DEFINITIONS, Resource};
use crate::session::{ApiError, Session, code_of, with_query};
use crate::{desired, limits};

/// The history's time range, after waiting for it to catch up with a burst of changes.
pub(super) async fn extent(session: &Session) -> anyhow::Result<Extent> {
    for _ in 0..limits::HISTORY_RETRIES {
        match Extent::fetch(session).await {
            Err(error) if code_of(&error) == Some(503) => {}
            answer => return answer,
        }
    }
    Extent::fetch(session).await
}

/// Plans from fresh reads.
pub(super) async fn plan(session: &Session, request: &mut Request) -> anyhow::Result<Plan> {
    // Discovery no longer lists the kinds of deleted CRDs.
    let changes = match &request.subject {
        Subject::Action { changes, .. } => changes,
        Subject::Object(target, _) if target.is(DEFINITIONS) => {
            &Changes::new(session, Filter::of(target).omitting("edits")).rest().await?
        }
        _ => &Vec::new(),
    };
    let definitions = changes.iter().rev().filter(|it| it.resource == DEFINITIONS);
    for definition in definitions.flat_map(|it| &it.before) {
        request.catalog.add(Resource::defined_by(definition));
    }
    compute(session, |view| planning::plan(view, request)).await
}

/// Reads what a pure function needs, and returns its result.
pub(super) async fn compute<T>(
    session: &Session,
    function: impl Fn(View<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let mut facts = Facts::new();
    for _ in 0..limits::GATHERING_PASSES {
        let reads = match evaluate(&facts, &function) {
            Ok(result) => return result,
            Err(reads) => reads,
        };
        let fetch = async |read: Read| (answer(session, &read).await, read);
        let mut answers = stream::iter(reads).map(fetch).buffered(limits::CONCURRENCY);
        while let Some((answer, read)) = answers.next().await {
            // An API error is input for the planner; a transport error is not.
            let answer = match answer {
                Ok(answer) => Ok(answer),
                Err(error) => Err(error.downcast::<ApiError>()?),
            };
            facts.insert(read, answer);
        }
    }
    bail!("the objects are nested too deeply: undo them one by one")
}

async fn answer(session: &Session, read: &Read) -> anyhow::Result<Answer> {
    let value = match read {
        Read::Get(path, time) => session.at(*time).get(path).await?,
        Read::Trash(path, _) => session.get(path).await?,
        Read::Absence(path) => session.is_missing(path).await.into(),
        Read::Metadata(path) => {
            let mut items = session.list_metadata(path).await?;
            for item in &mut items {
                item["metadata"]["managedFields"].take();
            }
            items.into()
        }
        Read::DryRun { creates, path, body } => {
            let method = if *creates { Method::POST } else { Method::PUT };
            let path = with_query(path, &[("fieldManager", desired::MANAGER), ("dryRun", "All")]);
            session.send(method, &path, "application/json", body.clone().into_bytes()).await?;
            Value::Null
        }
        Read::Changes(filter, count) => {
            let mut reader = Changes::new(session, filter.clone());
            reader.budget = *count;
            let changes = reader.rest().await?;
            return Ok(Answer { value: Value::Null, changes, has_more: reader.has_more() });
        }
    };
    Ok(Answer { value, ..Answer::default() })
}

//! The REST handlers of resources, with one file per verb or subresource.
//!
//! All updates go through the loop in `change.rs`. A rule for updates belongs there, or some verbs
//! will miss it.

mod apply;
mod binding;
mod broadcast;
mod budget;
mod change;
mod collection;
mod completion;
mod components;
mod contention;
mod converted_fields;
mod create;
mod decode;
mod delete;
mod deletion;
mod eviction;
mod folded;
mod level;
mod list;
mod managed;
mod namespace;
mod network_view;
mod options;
mod parent_guard;
mod past;
mod past_objects;
mod patch;
mod review;
mod scale;
mod status_authorization;
mod token;
mod unreadable;
mod update;
mod usage;
mod watch;
mod watch_frame;
mod watch_stream;
mod write;

#[cfg(test)]
mod tests;

use std::pin::pin;
use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use http::{HeaderMap, StatusCode, header};
use kijabi_kinds::kind::{Kind, KindRef};
use kijabi_model::version::Level;
use serde_json::Value;

use crate::backend::cache::Entry;
use crate::backend::registry::Registry;
use crate::backend::storage::{on_behalf, parse};
use crate::base::body::RequestBody;
use crate::base::exchange::{self, ApiRequest, ResourceHandler, Response, Warnings};
use crate::base::offload;
use crate::base::request::RequestInfo;
use crate::base::status::{ApiError, GroupResource};
use crate::base::system_fields::{meta, new_uid, timestamp, timestamp_after};
use crate::base::user::User;
use crate::endpoints::negotiate::{Output, Shape};
use crate::endpoints::usage::Usage;
use crate::history::HistoryReader;
use crate::security::admission::{Attributes, Chain, Operation};
use crate::security::authn::Bearers;
use crate::security::authz::Authorizer;

/// Serves the resources of a registry.
#[derive(Clone)]
pub(crate) struct Handlers(Arc<Inner>);

struct Inner {
    registry: Arc<Registry>,
    admission: Chain,
    bearers: Option<Arc<Bearers>>,
    authorizer: Option<Authorizer>,
    usage: Option<Usage>,
    history: OnceLock<Arc<HistoryReader>>,
    watches: Arc<kijabi_net::shares::Shares<String>>,
    definitions: parent_guard::ActiveDefinitions,
    turns: contention::Turns,
    broadcasts: broadcast::Broadcasts,
}

/// A resource request with its resolved kind and negotiated output.
#[derive(Debug)]
struct Call {
    kind: KindRef,
    /// The namespace, empty for cluster-scoped kinds and for all namespaces.
    namespace: String,
    /// The name in the path, empty for a collection.
    name: String,
    info: RequestInfo,
    user: User,
    headers: HeaderMap,
    warnings: Warnings,
    output: Output,
    /// The API level when the request came.
    level: Level,
}

impl Handlers {
    /// Handlers on a registry, with an admission chain.
    #[cfg(test)]
    pub(crate) fn new(registry: Arc<Registry>, admission: Chain) -> Self {
        let (bearers, authorizer, watches) = (None, None, watch::slots());
        Self(Arc::new(Inner {
            registry,
            admission,
            bearers,
            authorizer,
            usage: None,
            history: OnceLock::new(),
            watches,
            definitions: Default::default(),
            turns: contention::Turns::default(),
            broadcasts: broadcast::Broadcasts::default(),
        }))
    }

    /// Handlers that also serve tokens, access reviews and resource metrics.
    pub(crate) fn with_identities(
        registry: Arc<Registry>,
        admission: Chain,
        bearers: Arc<Bearers>,
        authorizer: Authorizer,
        usage: Usage,
    ) -> Self {
        let (bearers, authorizer) = (Some(bearers), Some(authorizer));
        let (usage, watches) = (Some(usage), watch::slots());
        Self(Arc::new(Inner {
            registry,
            admission,
            bearers,
            authorizer,
            usage,
            history: OnceLock::new(),
            watches,
            definitions: Default::default(),
            turns: contention::Turns::default(),
            broadcasts: broadcast::Broadcasts::default(),
        }))
    }

    /// Turns the history on. To be called before the first request.
    pub(crate) fn keep_history(&self, reader: &Arc<HistoryReader>) {
        self.0.history.get_or_init(|| reader.clone());
    }

    fn history(&self) -> Option<&HistoryReader> {
        self.0.history.get().map(Arc::as_ref)
    }

    fn bearers(&self) -> Option<&Bearers> {
        self.0.bearers.as_deref()
    }

    fn authorizer(&self) -> Option<&Authorizer> {
        self.0.authorizer.as_ref()
    }

    fn registry(&self) -> &Registry {
        &self.0.registry
    }

    fn admission(&self) -> &Chain {
        &self.0.admission
    }

    async fn serve(&self, request: ApiRequest) -> Result<Response, ApiError> {
        self.registry().wait_for_level().await?;
        let (call, body) = Call::new(self.registry(), request)?;
        call.check_verb()?;
        if let Some(at) = call.info.at.filter(|_| call.info.is_read_only()) {
            return Box::pin(self.past(call, at)).await;
        }
        self.verb(&call, body).await
    }

    /// Each is boxed: a request would otherwise allocate and copy room for the largest of them.
    fn verb<'a>(
        &'a self,
        call: &'a Call,
        body: RequestBody,
    ) -> BoxFuture<'a, Result<Response, ApiError>> {
        match (call.info.subresource.as_str(), call.info.verb) {
            ("", _) if components::is_asked(call) => Box::pin(self.component_statuses(call)),
            ("", "get") if usage::is_measured(call) => Box::pin(self.get_usage(call)),
            ("", "list") if usage::is_measured(call) => Box::pin(self.list_usage(call)),
            ("", "get") => Box::pin(self.get(call)),
            ("", "list") => Box::pin(self.list(call)),
            ("", "watch") => Box::pin(self.watch(call)),
            ("", "create") if call.kind.kind == "Binding" => {
                Box::pin(self.create_binding(call, body))
            }
            ("", "create") if review::is_review(call) => Box::pin(self.create_review(call, body)),
            ("", "create") => Box::pin(self.create(call, body)),
            (
                "" | "status" | "approval" | "ephemeralcontainers" | "resize" | "finalize",
                "update",
            ) => Box::pin(self.put(call, body)),
            ("" | "status" | "approval" | "ephemeralcontainers" | "resize", "patch") => {
                Box::pin(self.patch(call, body))
            }
            ("", "delete") => Box::pin(self.delete(call, body)),
            ("", "deletecollection") => Box::pin(self.delete_collection(call, body)),
            ("status" | "approval" | "ephemeralcontainers" | "resize", "get") => {
                Box::pin(self.get(call))
            }
            ("scale", "get") => Box::pin(self.get_scale(call)),
            ("scale", "update") => Box::pin(self.put_scale(call, body)),
            ("scale", "patch") => Box::pin(self.patch_scale(call, body)),
            ("binding", "create") => Box::pin(self.create_binding(call, body)),
            ("token", "create") => Box::pin(self.create_token(call, body)),
            ("eviction", "create") => Box::pin(self.create_eviction(call, body)),
            _ => Box::pin(async { Err(ApiError::unknown_resource()) }),
        }
    }

    /// The object as the store has it now.
    async fn live(&self, call: &Call) -> Result<Value, ApiError> {
        let stored = change::read(self.registry(), &call.kind, &call.namespace, &call.name).await?;
        stored.map(|stored| stored.object).ok_or_else(|| call.not_found())
    }

    async fn get(&self, call: &Call) -> Result<Response, ApiError> {
        level::check_joiner(call)?;
        let version = call.info.query.get("resourceVersion").unwrap_or_default();
        let cache = self.registry().cache(&call.kind)?;
        let verbatim = |entry: &Entry| {
            // The garbage collector reads each object in this form before it deletes it.
            if matches!(call.output.form.shape, Shape::Metadata(_)) && call.kind.is_storage_form() {
                let metadata =
                    parse(&entry.encoded.metadata(call.output.form.managed).concat()).ok()?;
                let object = Value::from_iter([("metadata", metadata)]);
                return call.output.object(StatusCode::OK, &call.kind, &object).ok();
            }
            call.output.is_verbatim(&call.kind).then(|| call.output.verbatim(StatusCode::OK, entry))
        };
        let version =
            (!version.is_empty()).then(|| options::resource_version(version)).transpose()?;
        let stored = if let Some(version) = version.filter(|_| cache.serves_reads()) {
            cache.wait_fresh(version).await?;
            let entry = cache.get(&call.namespace, &call.name)?.ok_or_else(|| call.not_found())?;
            if let Some(response) = verbatim(&entry) {
                return Ok(response);
            }
            offload::before_read(entry.encoded.bytes().len()).await;
            entry.object()
        } else {
            let key = Registry::key(&call.kind, &call.namespace, &call.name)?;
            let (record, current) = self.registry().client().get(&key).await?;
            if let Some(asked) = version.filter(|version| *version > current) {
                return Err(ApiError::resource_version_too_large(asked.0, current.0));
            }
            let record = record.ok_or_else(|| call.not_found())?;
            let cached = cache.get(&call.namespace, &call.name).ok().flatten();
            let current = cached.filter(|entry| entry.revision == record.revision);
            if let Some(response) = current.as_deref().and_then(verbatim) {
                return Ok(response);
            }
            offload::before_read(record.value.len()).await;
            record.object()?
        };
        let object = self.registry().shown(&call.kind, stored).await?;
        call.output.object(StatusCode::OK, &call.kind, &object)
    }
}

impl Handlers {
    /// Puts a Secret in the trash before it is deleted or overwritten.
    async fn keep_secret(
        &self,
        call: &Call,
        old: &Value,
        is_deleted: bool,
    ) -> Result<(), ApiError> {
        let trash = self.history().and_then(|kept| kept.trash.get());
        match trash.filter(|_| call.kind.storage_prefix == "secrets") {
            Some(trash) => Box::pin(trash.keep_secret(old, is_deleted, &call.warnings)).await,
            None => Ok(()),
        }
    }
}

impl ResourceHandler for Handlers {
    fn handle(&self, request: ApiRequest) -> BoxFuture<'static, Response> {
        let handlers = self.clone();
        let author = self.history().and_then(|kept| kept.authors.of(&request));
        let must_complete = completion::is_needed(&request.info);
        let flow = offload::Flow::of(&request.user.name, &request.info.namespace);
        let work: BoxFuture<'static, Response> = Box::pin(on_behalf(author, async move {
            let served = pin!(handlers.serve(request));
            offload::scope_of(flow, served).await.unwrap_or_else(|error| exchange::error(&error))
        }));
        if must_complete { Box::pin(completion::run(work)) } else { work }
    }
}

impl Call {
    fn new(registry: &Registry, request: ApiRequest) -> Result<(Self, RequestBody), ApiError> {
        let ApiRequest { info, user, headers, body, warnings, .. } = request;
        let catalogue = registry.catalogue();
        let (group, version) = (&info.api_group, &info.api_version);
        let kind = catalogue.lookup(group, version, &info.resource).cloned();
        // The router refuses a disabled resource, so only the server's own requests get here with one.
        let kind =
            kind.or_else(|| Registry::kind(group, version, &info.resource).map(KindRef::from));
        let kind = kind.ok_or_else(ApiError::unknown_resource)?;
        let namespace = effective_namespace(&kind, &info)?;
        let unknown_subresource =
            !info.subresource.is_empty() && kind.subresource(&info.subresource).is_none();
        if unknown_subresource || info.parts.len() > 3 {
            return Err(ApiError::unknown_resource());
        }
        let output = Output::negotiate(&headers, &info.query, &kind, &info.subresource)?;
        if !kind.deprecation.is_empty() {
            warnings.add(kind.deprecation);
        }
        let named = matches!(info.verb, "get" | "update" | "patch" | "delete" | "create");
        let name = if named { info.name.clone() } else { String::new() };
        let level = registry.client().level();
        Ok((Self { kind, namespace, name, info, user, headers, warnings, output, level }, body))
    }

    /// 405 for a verb that the resource or subresource does not have.
    fn check_verb(&self) -> Result<(), ApiError> {
        let verb = self.info.verb;
        let known = match self.subresource() {
            "" => self.kind.taken_verbs(),
            name => self.kind.subresource(name).map_or(&[][..], |one| one.verbs),
        };
        let on_collection = matches!(verb, "create" | "deletecollection");
        let all_namespaces = self.kind.namespaced && self.namespace.is_empty();
        let misplaced = (on_collection && all_namespaces)
            || (verb == "create" && self.subresource().is_empty() && !self.name.is_empty())
            || (verb != "create"
                && !on_collection
                && !matches!(verb, "list" | "watch")
                && self.name.is_empty());
        if known.contains(&verb) && !misplaced {
            return Ok(());
        }
        Err(ApiError::method_not_allowed())
    }

    /// The same request, about another object.
    fn about(&self, kind: &'static Kind, name: &str) -> Self {
        Self {
            level: self.level,
            kind: kind.into(),
            namespace: self.namespace.clone(),
            name: name.into(),
            info: self.info.clone(),
            user: self.user.clone(),
            headers: self.headers.clone(),
            warnings: self.warnings.clone(),
            output: self.output.clone(),
        }
    }

    fn subresource(&self) -> &str {
        &self.info.subresource
    }

    fn resource(&self) -> GroupResource<'static> {
        GroupResource::of(&self.kind)
    }

    fn not_found(&self) -> ApiError {
        ApiError::not_found(self.resource(), &self.name)
    }

    /// The field manager: the parameter, or the first word of the user agent.
    fn manager(&self, asked: &str) -> String {
        if !asked.is_empty() {
            return asked.to_owned();
        }
        let agent = self.headers.get(header::USER_AGENT).and_then(|one| one.to_str().ok());
        kijabi_model::managed::manager_of_agent(agent.unwrap_or_default())
    }

    fn attributes<'a>(
        &'a self,
        operation: Operation,
        name: &'a str,
        old: Option<&'a Value>,
        dry_run: bool,
    ) -> Attributes<'a> {
        Attributes {
            subresource: &self.info.subresource,
            namespace: &self.namespace,
            name,
            path_name: &self.info.name,
            old,
            dry_run,
            notes: self.warnings.clone(),
            ..Attributes::new(&self.user, operation, &self.kind)
        }
    }

    fn invalid(&self, name: &str, errors: &[kijabi_model::field::FieldError]) -> ApiError {
        ApiError::invalid(self.kind.group, self.kind.kind, name, errors)
    }
}

/// The namespace the request is about; 404 if the path has one where none belongs or the reverse.
fn effective_namespace(kind: &Kind, info: &RequestInfo) -> Result<String, ApiError> {
    // The path of a namespace names it twice, as namespace and as name.
    let own = kind.plural == "namespaces" && info.namespace == info.name;
    let namespace = if own { "" } else { info.namespace.as_str() };
    let collection = matches!(info.verb, "list" | "watch" | "create" | "deletecollection");
    let misplaced =
        if kind.namespaced { namespace.is_empty() && !collection } else { !namespace.is_empty() };
    if misplaced { Err(ApiError::unknown_resource()) } else { Ok(namespace.into()) }
}

/// Whether deletion of the object has begun.
fn is_terminating(object: &Value) -> bool {
    !meta(object, "deletionTimestamp").is_empty()
}

/// The object's finalizers.
fn finalizers(object: &Value) -> Vec<&str> {
    let list = object["metadata"]["finalizers"].as_array();
    list.into_iter().flatten().filter_map(Value::as_str).collect()
}

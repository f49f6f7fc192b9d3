//! POST: admits, validates and stores a new object. A name from `generateName` is retried on a
//! collision.

use http::StatusCode;
use kijabi_common::rng;
use kijabi_model::codec::plain;
use kijabi_model::objectmeta;
use serde_json::Value;

use super::change::{self, Stored};
use super::options::WriteOptions;
use super::parent_guard::{DEFINITION_TERMINATING, ParentGuard};
use super::write::Written;
use super::{Call, Handlers, decode, is_terminating, managed, meta};
use crate::backend::registry::Registry;
use crate::base::body::RequestBody;
use crate::base::exchange::Response;
use crate::base::limits::{GENERATE_NAME_TRIES, TYPICAL_OBJECT_BYTES};
use crate::base::offload;
use crate::base::request::RequestInfo;
use crate::base::status::ApiError;
use crate::base::system_fields::fill_metadata;
use crate::base::user::user_info;
use crate::security::admission::Operation;

const SUFFIX_LENGTH: usize = 5;
/// No vowels, so that a suffix spells no word.
const SUFFIX_LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
const GENERATED_NAME_MAX: usize = 63;

/// Must be called before defaulting.
pub(super) fn has_labels(object: &Value) -> bool {
    object["metadata"]["labels"].as_object().is_some_and(|labels| !labels.is_empty())
}

impl Handlers {
    pub(super) async fn create(
        &self,
        call: &Call,
        body: RequestBody,
    ) -> Result<Response, ApiError> {
        let options = WriteOptions::parse(&call.info.query, "CreateOptions", false)?;
        let expected = decode::expected(&call.kind);
        let mut object = decode::read(call, body, expected, options.field_validation).await?;
        decode::match_namespace(call, &mut object)?;
        let had_labels = has_labels(&object);
        call.kind.default_at(&mut object, call.level);
        // Cleared first, so that no manager owns them.
        for field in ["deletionTimestamp", "deletionGracePeriodSeconds"] {
            objectmeta::set(&mut object, field, Value::Null);
        }
        managed::created(call, &options, &mut object);
        let stored = self.insert(call, &options, object, had_labels).await?;
        stored.response(call, StatusCode::CREATED)
    }

    /// A PUT or an apply that creates the object also requires `create`.
    pub(super) async fn authorize_create(&self, call: &Call) -> Result<(), ApiError> {
        let Some(authorizer) = self.authorizer() else { return Ok(()) };
        let info = RequestInfo { verb: "create", ..call.info.clone() };
        authorizer.authorize(&call.user, &info).await
    }

    /// Admits, prepares, checks and stores a new object whose managed fields are set.
    pub(super) async fn insert(
        &self,
        call: &Call,
        options: &WriteOptions,
        mut object: Value,
        had_labels: bool,
    ) -> Result<Written, ApiError> {
        let given = meta(&object, "name").to_owned();
        if call.kind.custom.as_ref().is_some_and(|custom| custom.is_terminating()) {
            return Err(ApiError::forbidden(call.resource(), &given, DEFINITION_TERMINATING));
        }
        let shown = options.for_create();
        let attributes = call.attributes(Operation::Create, &given, None, options.dry_run);
        let attributes = attributes.with_options(&shown);
        let guard = ParentGuard::new(self, call);
        self.admission().admit(&attributes, &mut object).await?;
        deduplicate_owners(call, &mut object);
        // Only the store refuses it: after validation, not in a dry run, and only if it is a number.
        let has_version = meta(&object, "resourceVersion").parse::<u64>().is_ok_and(|rv| rv != 0);
        fill_metadata(&mut object);
        self.fit_to_level(call, &mut object, &Value::Null).await;
        for text in call.kind.rules().warnings_as_sent(&object) {
            call.warnings.add(text);
        }
        let generates = given.is_empty() && !meta(&object, "generateName").is_empty();
        // Kinds derive fields from the name, so each name starts from the unprepared object.
        let unprepared = generates.then(|| {
            let mut text = Vec::with_capacity(TYPICAL_OBJECT_BYTES / 4);
            plain::write(&mut text, &object);
            text
        });
        let mut first = Some(object);
        for tries_left in (0..GENERATE_NAME_TRIES).rev() {
            let again = || serde_json::from_slice(unprepared.as_ref()?).ok();
            let Some(mut object) = first.take().or_else(again) else { break };
            if generates {
                let name = generated_name(meta(&object, "generateName"));
                objectmeta::set(&mut object, "name", name.into());
            }

            let keeps_labels = had_labels && call.kind.rules().inherits_labels();
            let labels = keeps_labels.then(|| object["metadata"]["labels"].clone());
            self.admission().rules(&call.kind).prepare_create(&mut object);
            if let Some(labels) = labels {
                objectmeta::set(&mut object, "labels", labels);
            }
            call.kind.rules().stamp_times(&mut object, &Value::Null, managed::now());
            call.kind.rules().record_requester(&mut object, &user_info(&call.user));
            let name = meta(&object, "name").to_owned();
            match self.store_new(call, options, &shown, object, has_version, &guard).await {
                Err(error) if error.reason() == "AlreadyExists" && generates => {
                    if tries_left == 0 {
                        return Err(ApiError::generate_name_conflict(call.resource(), &name));
                    }
                }
                other => return other,
            }
        }
        Err(ApiError::internal("no name was tried"))
    }

    /// Applies the rules of the kind, and adds its warnings.
    async fn validate_new(&self, call: &Call, name: &str, object: &Value) -> Result<(), ApiError> {
        let name_rule = |name: &str, prefix| call.kind.rules().validate_name(name, prefix);
        let namespaced = call.kind.namespaced;
        let mut errors = if call.kind.rules().takes_any_finalizer() {
            objectmeta::validate_any_create(object, namespaced, name_rule)
        } else {
            objectmeta::validate_create(object, namespaced, name_rule)
        };
        let rules = self.admission().rules(&call.kind);
        errors.extend(offload::evaluate(|| rules.validate_create(object)).await);
        call.kind.validate_at(object, &Value::Null, call.level, &mut errors);
        if !errors.is_empty() {
            return Err(call.invalid(name, &errors));
        }
        for text in call.kind.rules().warnings(object, None) {
            call.warnings.add(text);
        }
        Ok(())
    }

    /// Checks the final object and writes it, unless this is a dry run.
    async fn store_new(
        &self,
        call: &Call,
        options: &WriteOptions,
        shown_options: &Value,
        mut object: Value,
        has_version: bool,
        guard: &ParentGuard<'_>,
    ) -> Result<Written, ApiError> {
        let name = meta(&object, "name").to_owned();
        self.validate_new(call, &name, &object).await?;
        let attributes = call.attributes(Operation::Create, &name, None, options.dry_run);
        let attributes = attributes.with_options(shown_options);
        self.admission().validate(&attributes, Some(&object)).await?;
        let key = Registry::key(&call.kind, &call.namespace, &name)?;
        if options.dry_run {
            self.admission().reserve(&attributes, &mut object).await?.commit().await;
            let existing =
                change::read(self.registry(), &call.kind, &call.namespace, &name).await?;
            return existing.map_or(Ok(Written::Object(object)), |existing| {
                Err(exists(call, &name, &existing))
            });
        }
        if has_version {
            let text = "resourceVersion should not be set on objects to be created";
            return Err(ApiError::generic(text));
        }
        let lease = self.registry().lease(&call.kind).await?;
        super::completion::begin_writes();
        let reservation = self.admission().reserve(&attributes, &mut object).await?;
        let stored = match self.prepare_write(call, &name, object, None).await {
            // After a store error the object may exist, so the allocations are kept.
            Ok(mut write) => {
                guard.create(&name, &key, lease, &mut write).await?.map(|cas| (cas, write))
            }
            Err(error) => Err(error),
        };
        let (outcome, prepared) = match stored {
            Ok(stored) => stored,
            Err(error) => {
                reservation.abort().await;
                return Err(error);
            }
        };
        match self.finish_write(call, outcome, prepared).await {
            Ok(written) => {
                reservation.commit().await;
                Ok(written)
            }
            Err(existing) => {
                reservation.abort().await;
                let existing = Stored::of(self.registry(), &call.kind, existing).await?;
                let unknown = || ApiError::already_exists(call.resource(), &name);
                Err(existing.map_or_else(unknown, |existing| exists(call, &name, &existing)))
            }
        }
    }
}

fn exists(call: &Call, name: &str, existing: &Stored) -> ApiError {
    let error = ApiError::already_exists(call.resource(), name);
    if is_terminating(&existing.object) {
        return error.with_prefix("object is being deleted");
    }
    error
}

/// `base` and a random suffix, at most as long as a DNS label.
fn generated_name(base: &str) -> String {
    let mut end = base.len().min(GENERATED_NAME_MAX - SUFFIX_LENGTH);
    while !base.is_char_boundary(end) {
        end -= 1;
    }
    let mut name = base.get(..end).unwrap_or_default().to_owned();
    for _ in 0..SUFFIX_LENGTH {
        let at = rng::below(SUFFIX_LETTERS.len() as u64) as usize;
        name.push(char::from(SUFFIX_LETTERS.get(at).copied().unwrap_or(b'x')));
    }
    name
}

/// Removes duplicate owner references, with a warning.
pub(super) fn deduplicate_owners(call: &Call, object: &mut Value) {
    let owners = object["metadata"]["ownerReferences"].as_array();
    let Some(owners) = owners.filter(|owners| owners.len() > 1) else { return };
    let mut once: Vec<Value> = Vec::with_capacity(owners.len());
    let mut doubled = Vec::new();
    for owner in owners {
        if once.contains(owner) {
            doubled.push(owner["uid"].as_str().unwrap_or_default().to_owned());
        } else {
            once.push(owner.clone());
        }
    }
    if doubled.is_empty() {
        return;
    }
    call.warnings.add(format!(
        ".metadata.ownerReferences contains duplicate entries; API server dedups owner references \
         in 1.20+, and may reject such requests as early as 1.24; please fix your requests; \
         duplicate UID(s) observed: {}",
        doubled.join(", ")
    ));
    objectmeta::set(object, "ownerReferences", once.into());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generated_name_has_five_letters_that_make_no_word_and_fits_a_label() {
        let name = generated_name("gen-");
        assert_eq!(name.len(), 9);
        assert!(name.bytes().skip(4).all(|b| SUFFIX_LETTERS.contains(&b)), "{name}");
        assert_eq!(generated_name(&"a".repeat(200)).len(), 63);
        assert!(generated_name(&"é".repeat(200)).len() <= 63);
    }
}

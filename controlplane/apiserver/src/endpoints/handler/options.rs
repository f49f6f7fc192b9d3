//! Parses and validates list, write and delete options, with Kubernetes' messages. Booleans follow
//! Go (`watch=True`), and unknown parameters are ignored.

use kijabi_kinds::kind::Kind;
use kijabi_model::field::FieldError;
use kijabi_model::objectmeta;
use kijabi_model::selector::{FieldSelector, LabelSelector};
use serde_json::{Value, json};

use super::converted_fields;
use crate::backend::cache::{SELECTABLE, Selection};
use crate::backend::storage::Revision;
use crate::base::limits::SELECTOR_TERMS_MAX;
use crate::base::request::Query;
use crate::base::status::ApiError;

/// The option that deletes an object which cannot be read.
pub(super) const UNSAFE_DELETE: &str = "ignoreStoreReadErrorWithClusterBreakingPotential";
/// The `apiVersion` of options.
const OPTIONS_VERSION: &str = "meta.k8s.io/v1";

/// How unknown and duplicate fields are treated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum FieldValidation {
    Ignore,
    #[default]
    Warn,
    Strict,
}

/// The options of a create, update or patch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct WriteOptions {
    pub(super) dry_run: bool,
    pub(super) field_manager: String,
    pub(super) field_validation: FieldValidation,
    pub(super) force: bool,
    /// The options as admission receives them.
    pub(super) object: Value,
}

impl WriteOptions {
    /// Reads and checks them; `kind` is `CreateOptions`, `UpdateOptions` or `PatchOptions`, and
    /// `apply` says whether the patch is a server-side apply.
    pub(super) fn parse(query: &Query, kind: &str, apply: bool) -> Result<Self, ApiError> {
        let mut errors = Vec::new();
        let field_manager = query.get("fieldManager").unwrap_or_default().to_owned();
        if kind == "PatchOptions" {
            if apply && field_manager.is_empty() {
                errors.push(FieldError::required("fieldManager", "is required for apply patch"));
            }
            if !apply && query.get("force").is_some() {
                let detail = "may not be specified for non-apply patch";
                errors.push(FieldError::forbidden("force", detail));
            }
        }
        errors.extend(objectmeta::field_manager_errors(&field_manager, "fieldManager"));
        let dry_run: Vec<&str> = query.all("dryRun").collect();
        let dry_run = dry_run_of(&dry_run, &mut errors);
        let field_validation = match query.get("fieldValidation").unwrap_or_default() {
            "" | "Warn" => FieldValidation::Warn,
            "Ignore" => FieldValidation::Ignore,
            "Strict" => FieldValidation::Strict,
            other => {
                let known = ["", "Ignore", "Strict", "Warn"];
                errors.push(FieldError::not_supported("fieldValidation", &other.into(), &known));
                FieldValidation::Warn
            }
        };
        if !errors.is_empty() {
            return Err(ApiError::invalid_options(kind, &errors));
        }
        let force = query.flag("force");
        let mut object = json!({"kind": kind, "apiVersion": OPTIONS_VERSION});
        if dry_run {
            object["dryRun"] = json!(["All"]);
        }
        for name in ["fieldManager", "fieldValidation"] {
            if let Some(value) = query.get(name).filter(|value| !value.is_empty()) {
                object[name] = value.into();
            }
        }
        if force {
            object["force"] = true.into();
        }
        Ok(Self { dry_run, field_manager, field_validation, force, object })
    }

    /// The `CreateOptions` for an update or apply that creates the object.
    pub(super) fn for_create(&self) -> Value {
        let mut object = self.object.clone();
        if let Some(fields) = object.as_object_mut() {
            fields.remove("force");
            fields.insert("kind".into(), "CreateOptions".into());
        }
        object
    }
}

fn dry_run_of(values: &[&str], errors: &mut Vec<FieldError>) -> bool {
    if values.iter().any(|one| *one != "All") {
        let shown = Value::from(values);
        errors.push(FieldError::not_supported("dryRun", &shown, &["All"]));
    }
    !values.is_empty()
}

/// How the dependents of a deleted object are treated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Propagation {
    Foreground,
    Background,
    Orphan,
}

/// The options of a delete or deletecollection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DeleteOptions {
    pub(super) is_unsafe: bool,

    pub(super) dry_run: bool,
    pub(super) grace_period_seconds: Option<i64>,
    pub(super) propagation: Option<Propagation>,
    pub(super) orphan_dependents: Option<bool>,
    pub(super) uid: Option<String>,
    pub(super) resource_version: Option<String>,
    /// The options as admission receives them.
    pub(super) object: Value,
}

impl DeleteOptions {
    /// Parses the options in a request body.
    pub(super) fn from_object(object: &Value) -> Result<Self, ApiError> {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let dry_run = object["dryRun"].as_array().into_iter().flatten();
        let dry_run: Vec<&str> = dry_run.filter_map(Value::as_str).collect();
        let policy = object["propagationPolicy"].as_str();
        let parsed = Self {
            is_unsafe: object[UNSAFE_DELETE] == true,
            grace_period_seconds: object["gracePeriodSeconds"].as_i64(),
            orphan_dependents: object["orphanDependents"].as_bool(),
            uid: text(&object["preconditions"]["uid"]),
            resource_version: text(&object["preconditions"]["resourceVersion"]),
            ..Self::default()
        };
        parsed.checked(policy, &dry_run)
    }

    /// Parses the options in a query.
    pub(super) fn from_query(query: &Query) -> Result<Self, ApiError> {
        let orphan = query.get("orphanDependents").map(|_| query.flag("orphanDependents"));
        let parsed = Self {
            grace_period_seconds: integer(query, "gracePeriodSeconds")?,
            orphan_dependents: orphan,
            is_unsafe: query.flag(UNSAFE_DELETE),
            uid: query.get("uid").filter(|uid| !uid.is_empty()).map(str::to_owned),
            resource_version: query
                .get("resourceVersion")
                .filter(|one| !one.is_empty())
                .map(str::to_owned),
            ..Self::default()
        };
        let dry_run: Vec<&str> = query.all("dryRun").collect();
        parsed.checked(query.get("propagationPolicy"), &dry_run)
    }

    fn checked(mut self, policy: Option<&str>, dry_run: &[&str]) -> Result<Self, ApiError> {
        let mut errors = Vec::new();
        if let (Some(policy), Some(_)) = (policy, self.orphan_dependents) {
            let detail = "orphanDependents and deletionPropagation cannot be both set";
            errors.push(FieldError::invalid("propagationPolicy", &policy.into(), detail));
        }
        self.propagation = match policy {
            None => None,
            Some("Foreground") => Some(Propagation::Foreground),
            Some("Background") => Some(Propagation::Background),
            Some("Orphan") => Some(Propagation::Orphan),
            Some(other) => {
                let known = ["Foreground", "Background", "Orphan", "nil"];
                errors.push(FieldError::not_supported("propagationPolicy", &other.into(), &known));
                None
            }
        };
        self.dry_run = dry_run_of(dry_run, &mut errors);
        self.object = self.to_object(policy);
        for other in
            ["propagationPolicy", "orphanDependents", "gracePeriodSeconds", "preconditions"]
        {
            if self.is_unsafe && !self.object[other].is_null() {
                errors.push(FieldError::invalid(
                    UNSAFE_DELETE,
                    &true.into(),
                    &format!("cannot be set together with .{other}"),
                ));
            }
        }
        if errors.is_empty() {
            Ok(self)
        } else {
            Err(ApiError::invalid_options("DeleteOptions", &errors))
        }
    }

    fn to_object(&self, policy: Option<&str>) -> Value {
        let mut preconditions = json!({});
        let conditions = [("uid", &self.uid), ("resourceVersion", &self.resource_version)];
        for (name, value) in conditions {
            if let Some(value) = value {
                preconditions[name] = value.as_str().into();
            }
        }
        let has_conditions = preconditions != json!({});
        let fields = [
            ("gracePeriodSeconds", self.grace_period_seconds.map(Value::from)),
            ("preconditions", has_conditions.then_some(preconditions)),
            ("orphanDependents", self.orphan_dependents.map(Value::from)),
            ("propagationPolicy", policy.map(Value::from)),
            ("dryRun", self.dry_run.then(|| json!(["All"]))),
        ];
        let mut object = json!({"kind": "DeleteOptions", "apiVersion": OPTIONS_VERSION});
        for (name, value) in fields {
            if let Some(value) = value {
                object[name] = value;
            }
        }
        object
    }
}

/// `resourceVersionMatch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Match {
    Exact,
    NotOlderThan,
}

/// The options of a list or watch.
#[derive(Clone, Debug, Default)]
pub(super) struct ListOptions {
    pub(super) selection: Selection,
    /// The field selector terms that are evaluated after webhook conversion.
    pub(super) converted_fields: FieldSelector,
    pub(super) resource_version: Option<Revision>,
    pub(super) version_match: Option<Match>,
    /// 0 is no limit.
    pub(super) limit: usize,
    pub(super) continue_token: String,
    pub(super) timeout_seconds: Option<u64>,
    pub(super) bookmarks: bool,
    pub(super) send_initial_events: Option<bool>,
}

impl ListOptions {
    /// Whether all objects of the namespace are asked for.
    pub(super) fn is_unfiltered(&self) -> bool {
        self.selection.is_unfiltered() && self.converted_fields.is_empty()
    }

    pub(super) fn parse(
        kind: &Kind,
        namespace: &str,
        query: &Query,
        watch: bool,
    ) -> Result<Self, ApiError> {
        let bad = |error: kijabi_model::selector::SelectorError| ApiError::bad_request(error.0);
        let limit = integer(query, "limit")?.unwrap_or(0).max(0);
        let timeout = integer(query, "timeoutSeconds")?.filter(|seconds| *seconds > 0);
        let labels = LabelSelector::parse(query.get("labelSelector").unwrap_or_default());
        let fields = FieldSelector::parse(query.get("fieldSelector").unwrap_or_default());
        let mut fields = supported(kind, fields.map_err(bad)?)?;
        let labels = labels.map_err(bad)?;
        // Differs from Kubernetes: selectors have a limit, because caches match them under a lock.
        if labels.requirements.len() + fields.terms.len() > SELECTOR_TERMS_MAX {
            return Err(ApiError::bad_request(format!(
                "the selectors have more than {SELECTOR_TERMS_MAX} terms"
            )));
        }
        let converted_fields = converted_fields::take(kind, &mut fields);
        let selection = Selection { namespace: namespace.to_owned(), labels, fields };
        let send = query.get("sendInitialEvents").map(|_| query.flag("sendInitialEvents"));
        let version_match = check_match(query, watch, send)?;
        let version = query.get("resourceVersion").unwrap_or_default();
        let resource_version =
            if version.is_empty() { None } else { Some(resource_version(version)?) };
        Ok(Self {
            selection,
            converted_fields,
            resource_version,
            version_match,
            limit: usize::try_from(limit).unwrap_or(usize::MAX),
            continue_token: query.get("continue").unwrap_or_default().to_owned(),
            timeout_seconds: timeout.map(i64::unsigned_abs),
            bookmarks: query.flag("allowWatchBookmarks"),
            send_initial_events: send,
        })
    }
}

/// 400 for a field that the kind cannot be selected by.
fn supported(kind: &Kind, mut fields: FieldSelector) -> Result<FieldSelector, ApiError> {
    for term in &fields.terms {
        if term.field == "metadata.name" || kind.rules().is_selectable(&term.field) {
            continue;
        }
        let has_own = kind.custom.is_some()
            || SELECTABLE.iter().any(|field| kind.rules().is_selectable(field));
        // Kinds without fields of their own take it even if they have no namespace.
        if term.field == "metadata.namespace" && (kind.namespaced || !has_own) {
            continue;
        }
        let error = if has_own {
            FieldSelector::unsupported(&term.field)
        } else {
            FieldSelector::unknown(&term.field)
        };
        return Err(ApiError::bad_request(error.0));
    }
    if kind.custom.is_none() && !kind.is_storage_form() {
        fields.terms.iter_mut().for_each(|term| term.field = stored_field(&term.field));
    }
    Ok(fields)
}

/// The name that a field of events.k8s.io has in the stored form.
fn stored_field(field: &str) -> String {
    match field.strip_prefix("regarding.") {
        Some(part) => format!("involvedObject.{part}"),
        None if field == "reportingController" => "reportingComponent".into(),
        None => field.into(),
    }
}

fn check_match(query: &Query, watch: bool, send: Option<bool>) -> Result<Option<Match>, ApiError> {
    const FIELD: &str = "resourceVersionMatch";
    let given = query.get(FIELD).unwrap_or_default();
    let version = query.get("resourceVersion").unwrap_or_default();
    let continued = query.get("continue").is_some_and(|token| !token.is_empty());
    let mut errors = Vec::new();
    let mut forbid = |field: &str, why: &str| errors.push(FieldError::forbidden(field, why));
    if watch && send.is_some() && given != "NotOlderThan" {
        forbid(FIELD, "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan");
    }
    // Such a watch begins with initial events, for which Kubernetes fills in the match.
    if watch && continued && given.is_empty() && send.is_none() && matches!(version, "" | "0") {
        forbid(FIELD, "resourceVersionMatch is forbidden when continue is provided");
    }
    if !given.is_empty() {
        if watch && send.is_none() {
            forbid(
                FIELD,
                "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
            );
        }
        if !watch && version.is_empty() {
            forbid(FIELD, "resourceVersionMatch is forbidden unless resourceVersion is provided");
        }
        if !watch && continued {
            forbid(FIELD, "resourceVersionMatch is forbidden when continue is provided");
        }
        let known: &[&str] = if watch { &["NotOlderThan"] } else { &["Exact", "NotOlderThan", ""] };
        if !known.contains(&given) {
            errors.push(FieldError::not_supported(FIELD, &given.into(), known));
        } else if watch && continued {
            let why = "resourceVersionMatch is forbidden when continue is provided";
            errors.push(FieldError::forbidden(FIELD, why));
        }
        if !watch && given == "Exact" && version == "0" {
            let why = "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"";
            errors.push(FieldError::forbidden(FIELD, why));
        }
    }
    if !watch && send.is_some() {
        let why = "sendInitialEvents is forbidden for list";
        errors.push(FieldError::forbidden("sendInitialEvents", why));
    }
    if !errors.is_empty() {
        return Err(ApiError::invalid_options("ListOptions", &errors));
    }
    Ok(match given {
        "Exact" => Some(Match::Exact),
        "NotOlderThan" => Some(Match::NotOlderThan),
        _ => None,
    })
}

/// Reads a resourceVersion.
pub(super) fn resource_version(text: &str) -> Result<Revision, ApiError> {
    match text.parse::<u64>() {
        Ok(version) => Ok(Revision(i64::try_from(version).unwrap_or(i64::MAX))),
        Err(_) => Err(ApiError::bad_request(format!(
            "invalid resource version: resourceVersion: Invalid value: {text:?}: \
             strconv.ParseUint: parsing {text:?}: invalid syntax"
        ))),
    }
}

fn integer(query: &Query, name: &str) -> Result<Option<i64>, ApiError> {
    let Some(text) = query.get(name).filter(|text| !text.is_empty() || name == "limit") else {
        return Ok(None);
    };
    match text.parse::<i64>() {
        Ok(value) => Ok(Some(value)),
        Err(error) => {
            use std::num::IntErrorKind::{NegOverflow, PosOverflow};
            let why = match error.kind() {
                PosOverflow | NegOverflow => "value out of range",
                _ => "invalid syntax",
            };
            Err(ApiError::bad_request(format!("strconv.ParseInt: parsing {text:?}: {why}")))
        }
    }
}

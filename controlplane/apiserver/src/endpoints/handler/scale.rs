//! The `/scale` subresource, an `autoscaling/v1` Scale. It shares its object's resourceVersion, so
//! a stale one conflicts like any PUT.

use http::StatusCode;
use kijabi_kinds::custom::Scale;
use kijabi_kinds::kind::Kind;
use kijabi_model::codec::{self, Expected};
use kijabi_model::field::FieldError;
use kijabi_model::objectmeta::{annotation_errors, label_errors};
use kijabi_model::selector::LabelSelector;
use kijabi_model::{managed, schema};
use serde_json::{Value, json};

use super::change::{GuaranteedUpdate, Rules};
use super::managed::{self as tracking, Tracking};
use super::options::WriteOptions;
use super::patch::{Patch, PatchType};
use super::{Call, Handlers, apply, decode, meta};
use crate::base::body::{self, RequestBody};
use crate::base::exchange::Response;
use crate::base::status::ApiError;

const SCALE: Expected<'static> = Expected { group: "autoscaling", version: "v1", kind: "Scale" };

impl Handlers {
    pub(super) async fn get_scale(&self, call: &Call) -> Result<Response, ApiError> {
        let object = self.live(call).await?;
        if let Some(scale) = scale_paths(&call.kind)
            && scale.replicas(&object).is_none()
        {
            let path = scale.replicas_path();
            let why = format!("the spec replicas field {path:?} does not exist");
            return Err(ApiError::internal(why));
        }
        Ok(call.output.plain(StatusCode::OK, &scale_of(&call.kind, &object)))
    }

    pub(super) async fn put_scale(
        &self,
        call: &Call,
        body: RequestBody,
    ) -> Result<Response, ApiError> {
        let options = WriteOptions::parse(&call.info.query, "UpdateOptions", false)?;
        let mut scale = decode::read(call, body, SCALE, options.field_validation).await?;
        decode::match_namespace(call, &mut scale)?;
        decode::match_name(call, &scale)?;
        self.change_scale(call, &options, &mut |_| Ok(scale.clone())).await
    }

    pub(super) async fn patch_scale(
        &self,
        call: &Call,
        body: RequestBody,
    ) -> Result<Response, ApiError> {
        let kind = match PatchType::of(call)? {
            PatchType::Other(kind) => kind,
            PatchType::Apply => return self.apply_scale(call, body).await,
        };
        let options = WriteOptions::parse(&call.info.query, "PatchOptions", false)?;
        let patch = Patch { kind, body: body::read(body).await? };
        let target = schema::type_of_kind(SCALE.group, SCALE.version, SCALE.kind)
            .ok_or_else(ApiError::unknown_resource)?;
        let mut try_update = |present: &Value| {
            let scale = patch.apply(call, &options, present, target)?;
            decode::match_name(call, &scale)?;
            Ok(scale)
        };
        self.change_scale(call, &options, &mut try_update).await
    }

    /// Applies a Scale as a configuration of its object that has nothing but the replicas, so that
    /// it shares that field with, and conflicts with, the object's own managers.
    async fn apply_scale(&self, call: &Call, body: RequestBody) -> Result<Response, ApiError> {
        let options = &WriteOptions::parse(&call.info.query, "PatchOptions", true)?;
        let config = configuration(call, &body::read(body).await?)?;
        let mut try_update = |old: &Value| {
            let applied = tracking::with_write(call, options, |rules, write| {
                managed::apply(rules, old, &config, call.kind.kind, write, options.force)
            });
            let applied = applied.map_err(apply::refused)?;
            let mut new = old.clone();
            for field in ["uid", "resourceVersion", "managedFields"] {
                kijabi_model::objectmeta::set(&mut new, field, applied["metadata"][field].clone());
            }
            tracking::forget_scale_times(&mut new);
            set_replicas(&call.kind, &mut new, &scale_of(&call.kind, &applied))?;
            Ok(new)
        };
        let change = GuaranteedUpdate {
            call,
            options,
            rules: Rules::Object,
            tracking: Tracking::None,
            try_update: &mut try_update,
        };
        let changed = self.change(change).await?.ok_or_else(|| call.not_found())?;
        Ok(call.output.plain(StatusCode::OK, &scale_of(&call.kind, &changed.into_object())))
    }

    /// Updates the object to the replicas of the new Scale.
    async fn change_scale(
        &self,
        call: &Call,
        options: &WriteOptions,
        try_update: &mut (dyn FnMut(&Value) -> Result<Value, ApiError> + Send),
    ) -> Result<Response, ApiError> {
        let mut try_update = |old: &Value| {
            let scale = try_update(&scale_of(&call.kind, old))?;
            check(&call.name, &scale)?;
            let mut new = old.clone();
            for field in ["uid", "resourceVersion"] {
                // An omitted field is no precondition.
                if !meta(&scale, field).is_empty() {
                    kijabi_model::objectmeta::set(&mut new, field, meta(&scale, field).into());
                }
            }
            set_replicas(&call.kind, &mut new, &scale)?;
            Ok(new)
        };
        let change = GuaranteedUpdate {
            call,
            options,
            rules: Rules::Object,
            tracking: Tracking::Update,
            try_update: &mut try_update,
        };
        let changed = self.change(change).await?.ok_or_else(|| call.not_found())?;
        Ok(call.output.plain(StatusCode::OK, &scale_of(&call.kind, &changed.into_object())))
    }
}

/// Translates an applied Scale into an apply configuration of the scaled kind.
fn configuration(call: &Call, body: &[u8]) -> Result<Value, ApiError> {
    let (scale, _) = managed::read_patch(body).map_err(apply::refused)?;
    let text = |field: &str| scale[field].as_str().unwrap_or_default();
    let (api_version, kind) = (text("apiVersion"), text("kind"));
    if (api_version, kind) != ("autoscaling/v1", SCALE.kind) {
        let why = format!("invalid object type: {api_version}, Kind={kind}");
        return Err(ApiError::bad_request(why));
    }
    let target = schema::type_of_kind(SCALE.group, SCALE.version, SCALE.kind)
        .ok_or_else(ApiError::unknown_resource)?;
    codec::normal(scale.clone(), target).map_err(ApiError::bad_request)?;
    if !meta(&scale, "name").is_empty() {
        decode::match_name(call, &scale)?;
    }
    check(&call.name, &scale)?;
    let mut config = json!({"apiVersion": call.kind.api_version(), "kind": call.kind.kind});
    for field in ["uid", "resourceVersion"] {
        if !meta(&scale, field).is_empty() {
            config["metadata"][field] = meta(&scale, field).into();
        }
    }
    if !scale["spec"]["replicas"].is_null() {
        set_replicas(&call.kind, &mut config, &scale)?;
    }
    Ok(config)
}

/// Gives an object the replicas that a Scale has.
pub(super) fn set_replicas(kind: &Kind, object: &mut Value, scale: &Value) -> Result<(), ApiError> {
    let replicas = scale["spec"]["replicas"].as_i64().unwrap_or(0);
    match scale_paths(kind) {
        None => object["spec"]["replicas"] = replicas.into(),
        Some(paths) if paths.set_replicas(object, replicas) => {}
        Some(paths) => {
            let path = paths.replicas_path();
            return Err(ApiError::bad_request(format!("{path} cannot be set")));
        }
    }
    Ok(())
}

fn check(name: &str, scale: &Value) -> Result<(), ApiError> {
    let (metadata, replicas) = (&scale["metadata"], &scale["spec"]["replicas"]);
    let mut errors = label_errors(&metadata["labels"], "metadata.labels");
    errors.extend(annotation_errors(&metadata["annotations"], "metadata.annotations"));
    if replicas.as_i64().unwrap_or(0) < 0 {
        let detail = "must be greater than or equal to 0";
        errors.push(FieldError::invalid("spec.replicas", replicas, detail));
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(ApiError::invalid("autoscaling", "Scale", name, &errors))
    }
}

/// A custom resource's scale paths.
fn scale_paths(kind: &Kind) -> Option<&Scale> {
    kind.custom.as_ref().and_then(|custom| custom.scale())
}

/// The Scale of an object.
pub(super) fn scale_of(kind: &Kind, object: &Value) -> Value {
    let mut metadata = json!({});
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = object["metadata"].get(field) {
            metadata[field] = value.clone();
        }
    }
    let number = |value: &Value| value.as_i64().unwrap_or(0);
    let paths = scale_paths(kind);
    let (wanted, present) = match paths {
        Some(paths) => (paths.replicas(object).unwrap_or(0), paths.status_replicas(object)),
        None => (number(&object["spec"]["replicas"]), number(&object["status"]["replicas"])),
    };
    let mut scale = json!({
        "kind": "Scale",
        "apiVersion": "autoscaling/v1",
        "metadata": metadata,
        "spec": {},
        "status": {"replicas": present},
    });
    if wanted != 0 {
        scale["spec"]["replicas"] = wanted.into();
    }
    let selector = match paths {
        Some(paths) => paths.selector(object).to_owned(),
        // A ReplicationController's selector is a plain label map.
        None if kind.kind == "ReplicationController" => {
            let selector = json!({"matchLabels": object["spec"]["selector"]});
            LabelSelector::from_object(Some(&selector)).unwrap_or_default().to_string()
        }
        None => LabelSelector::from_object(object["spec"].get("selector"))
            .map(|selector| selector.to_string())
            .unwrap_or_default(),
    };
    if !selector.is_empty() {
        scale["status"]["selector"] = selector.into();
    }
    scale
}

//! The CEL variables `request` and `authorizer` of admission policies and match conditions.
//!
//! CEL evaluation is synchronous, so authorization checks are recorded, resolved, and the
//! expression is evaluated again.

use kijabi_cel::{self as cel, Decision, Question};
use kijabi_kinds::kind::Kind;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::Attributes;
use crate::base::offload;
use crate::base::status::ApiError;
use crate::base::user::{User, user_info};
use crate::security::authz::{Authorizer, review_attributes};

/// The `request` variable. `kind` is the version of the objects, and `resource` the one that a rule
/// matched.
pub(super) fn request(attributes: &Attributes<'_>, kind: &Kind, resource: &Kind) -> Value {
    let subresource = attributes.subresource;
    let named = |(group, version, kind): (&str, &str, &str)| json!({"group": group, "version": version, "kind": kind});
    let place = |kind: &Kind| json!({"group": kind.group, "version": kind.version, "resource": kind.plural});
    let mut request = json!({
        "kind": named(kind.object_kind(subresource)),
        "resource": place(resource),
        "requestKind": named(attributes.object_kind()),
        "requestResource": place(attributes.kind),
        "operation": attributes.operation.as_str(),
        "userInfo": user_info(attributes.user),
        "dryRun": attributes.dry_run,
        "options": attributes.options,
    });
    // Empty fields are omitted.
    for (field, text) in [
        ("subResource", subresource),
        ("requestSubResource", subresource),
        ("name", attributes.name),
        ("namespace", attributes.effective_namespace()),
    ] {
        if !text.is_empty() {
            request[field] = text.into();
        }
    }
    request
}

/// The attributes of `authorizer.requestResource`.
pub(super) fn resource(attributes: &Attributes<'_>) -> Question {
    Question {
        group: attributes.kind.group.into(),
        resource: attributes.kind.plural.into(),
        subresource: attributes.subresource.into(),
        namespace: attributes.effective_namespace().into(),
        name: attributes.name.into(),
        ..Question::default()
    }
}

/// The `authorizer` variable, with the decisions resolved so far.
#[derive(Debug)]
pub(super) struct CelAuthorizer<'a> {
    authorizer: &'a Authorizer,
    user: &'a User,
    known: Mutex<Vec<(Question, Decision)>>,
    asked: Mutex<Vec<Question>>,
}

impl cel::Authorizer for CelAuthorizer<'_> {
    fn decide(&self, question: &Question) -> Decision {
        if let Some((_, decision)) = self.known.lock().iter().find(|(one, _)| one == question) {
            return decision.clone();
        }
        self.asked.lock().push(question.clone());
        Decision::default()
    }
}

impl<'a> CelAuthorizer<'a> {
    pub(super) fn new(authorizer: &'a Authorizer, user: &'a User) -> Self {
        Self { authorizer, user, known: Mutex::default(), asked: Mutex::default() }
    }

    /// Evaluates until no check is unresolved. This terminates, because each round resolves more
    /// checks and the cost limit bounds their number.
    pub(super) async fn evaluate<T: Send>(
        &self,
        evaluate: impl Fn(&dyn cel::Authorizer) -> T + Send + Sync,
    ) -> T {
        loop {
            let outcome = offload::evaluate(|| evaluate(self)).await;
            let asked = std::mem::take(&mut *self.asked.lock());
            if asked.is_empty() {
                return outcome;
            }
            for question in asked {
                let decision = self.resolve(&question).await;
                self.known.lock().push((question, decision));
            }
        }
    }

    async fn resolve(&self, question: &Question) -> Decision {
        let account = question.service_account.as_ref();
        let account = account.map(|(namespace, name)| User::of_account(namespace, name, ""));
        let verb = &question.verb;
        let spec = if question.path.is_empty() {
            json!({"resourceAttributes": {"verb": verb, "group": question.group, "version": "*",
                "resource": question.resource, "subresource": question.subresource,
                "namespace": question.namespace, "name": question.name}})
        } else {
            json!({"nonResourceAttributes": {"verb": verb, "path": question.path}})
        };
        let (verb, info) = review_attributes(&spec);
        let user = account.as_ref().unwrap_or(self.user);
        let found: Result<Value, ApiError> = self.authorizer.review(user, verb, &info).await;
        match found {
            Ok(status) => Decision {
                is_allowed: status["allowed"] == true,
                reason: status["reason"].as_str().unwrap_or_default().to_owned(),
                error: String::new(),
            },
            Err(error) => Decision { error: error.to_string(), ..Decision::default() },
        }
    }
}

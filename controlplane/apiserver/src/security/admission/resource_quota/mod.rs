//! ResourceQuota: selects the requests to charge. `kijabi_model::quota` computes their usage.
//!
//! If a charged object is not stored after all, the quota controller corrects the usage.

mod evaluator;
mod view;

use std::sync::Arc;

use futures::future::BoxFuture;
use jiff::Timestamp;
use kijabi_common::clock;
use kijabi_model::quota::{Charge, Sort, extended_claim_owner};
use serde_json::Value;

use self::evaluator::{Evaluator, Refused, UsageChange};
use super::live_lookup::LiveLookup;
use super::{Attributes, ObjectAt, Objects, Operation, Plugin};
use crate::base::status::ApiError;

pub(crate) use view::Quotas;

pub(super) struct ResourceQuota {
    quotas: Arc<Quotas>,
    evaluator: Evaluator,
    live_lookup: LiveLookup,
    objects: Arc<dyn Objects>,
}

impl ResourceQuota {
    pub(super) fn new(quotas: Arc<Quotas>, objects: Arc<dyn Objects>) -> Self {
        let live_lookup = LiveLookup::new(objects.clone(), ("", "resourcequotas"));
        Self {
            evaluator: Evaluator::new(quotas.clone(), objects.clone()),
            quotas,
            live_lookup,
            objects,
        }
    }

    async fn check(&self, attributes: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        let namespace = attributes.namespace;
        if self.quotas.has_none(namespace) {
            self.live_lookup.catch_up(namespace).await?;
        } else if self.quotas.awaits_status(namespace) {
            // A client may have read the status from the store already.
            self.objects.catch_up("", "resourcequotas").await?;
        }
        for limited in &self.quotas.limited {
            if limited.applies_to(attributes.kind.group, attributes.kind.plural)
                && let Some(usage_change) = usage_change(attributes, object)
            {
                let stored_quotas = self.quotas.of(namespace);
                let quotas: Vec<_> = stored_quotas.iter().map(|stored| &stored.quota).collect();
                limited
                    .check(&quotas, &usage_change.now)
                    .map_err(|why| attributes.forbidden(&why))?;
            }
        }
        let sort = Sort::of(attributes.kind.group, attributes.kind.plural);
        let is_limited = self.quotas.limit(namespace, &sort);
        match is_limited.then(|| usage_change(attributes, object)).flatten() {
            Some(usage_change) if sort == Sort::ResourceClaim => {
                let now = Box::pin(self.of_claim(attributes, object)).await?;
                self.charge(attributes, UsageChange { now, ..usage_change }).await
            }
            Some(usage_change) => self.charge(attributes, usage_change).await,
            None => Ok(()),
        }
    }

    /// A claim's devices also count as the extended resources of their classes.
    async fn of_claim(
        &self,
        attributes: &Attributes<'_>,
        claim: &Value,
    ) -> Result<Charge, ApiError> {
        let (group, plural, namespace) =
            (attributes.kind.group, attributes.kind.plural, attributes.namespace);
        let classes = self.objects.list_live(group, "deviceclasses").await?;
        let (mut pod, mut claims) = (None, Vec::new());
        if let Some(name) = extended_claim_owner(claim).and_then(|it| it["name"].as_str()) {
            pod = self
                .objects
                .get_live(ObjectAt { group: "", plural: "pods", namespace, name })
                .await?;
            claims = self.objects.list_in(group, plural, namespace).await?;
        }
        Ok(Charge::of_resource_claim(
            claim,
            &classes,
            &claims,
            pod.as_deref(),
            crate::base::system_fields::now(),
        ))
    }

    async fn charge(
        &self,
        attributes: &Attributes<'_>,
        usage_change: UsageChange,
    ) -> Result<(), ApiError> {
        match self.evaluator.charge(attributes.namespace, usage_change).await {
            Ok(()) => Ok(()),
            Err(Refused::Quota(why)) => Err(attributes.forbidden(&why)),
            Err(Refused::Error(error)) => Err(error),
        }
    }
}

impl Plugin for ResourceQuota {
    fn name(&self) -> &'static str {
        "ResourceQuota"
    }

    fn validate<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        let (group, plural) = (attributes.kind.group, attributes.kind.plural);
        let may_use_more = attributes.operation == Operation::Create
            || !matches!(Sort::of(group, plural), Sort::Other(..));
        let may_be_limited = !attributes.namespace.is_empty()
            && matches!(attributes.subresource, "" | "resize")
            && !attributes.kind.storage_prefix.is_empty()
            && plural != "events"
            && may_use_more;
        match object.filter(|_| may_be_limited) {
            Some(object) => Box::pin(self.check(attributes, object)),
            None => Box::pin(std::future::ready(Ok(()))),
        }
    }
}

/// The usage of a request, if it can change any.
fn usage_change(attributes: &Attributes<'_>, object: &Value) -> Option<UsageChange> {
    let (group, plural) = (attributes.kind.group, attributes.kind.plural);
    let now = Timestamp::from_millisecond(clock::wall_ms() as i64).unwrap_or_default();
    let charge = |object: &Value| Charge::of(group, plural, object, now);
    let before = match (attributes.operation, Sort::of(group, plural)) {
        (Operation::Create, _) => None,
        (Operation::Update, Sort::Pod) if attributes.subresource == "resize" => {
            attributes.old.map(charge)
        }
        (Operation::Update, Sort::Pod) => {
            // Its resources cannot change, but it may enter the Terminating scope.
            let ends = |pod: &Value| pod["spec"]["activeDeadlineSeconds"].is_number();
            attributes.old.filter(|old| ends(old) != ends(object)).map(charge).map(Some)?
        }
        (Operation::Update, Sort::Service | Sort::Claim) => attributes.old.map(charge),
        _ => return None,
    };
    Some(UsageChange { now: charge(object), before, dry_run: attributes.dry_run })
}

#[cfg(test)]
mod tests;

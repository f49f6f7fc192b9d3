"""Differences that have a reason: a change in Kubernetes since 1.34, or a row of differences.md.

A pattern is searched for in `CLASS name | real | ours`. It should say what differs and not only where,
or it would hide the next fault in the same place.
"""

import re

from .compare import Difference


def only(real: str = "", ours: str = "") -> str:
    """For the class FIELDS: each side's own causes are all like these."""
    causes = [rf"\[(\('{one}'\)(, )?)*\]" if one else r"\[\]" for one in (real, ours)]
    return rf" \| {causes[0]} 4.* \| {causes[1]} 4"


PATH = r"[^']*"
# Kijabi follows 1.36 in these.
SINCE_1_34 = {
    "an empty driver name has one error": only(
        rf"{PATH}(driver|drivers\[\d\]\.name|attacher)', 'FieldValueInvalid"
    ),
    "a claim's update is only compared": r"^FIELDS claim update spec.* \| \[\] 422 .* spec: .*",
    "device requests end at their first error": r"^FIELDS claim create .* \| \[\] 422 .*multiple fields",
    "a repeated item is named, not its key": only(
        rf"{PATH}\]\.(name|uid)', 'FieldValueDuplicate", rf"{PATH}\]', 'FieldValueDuplicate"
    ),
    "counter sets are in slices of their own": r"^\w+ resourceslice .*(consumesCounters|sharedCounters)",
    "a StorageClass is immutable in other words": r"^FIELDS class update .*updates to \w+ are forbidden",
    "maxReplicas is required": only(ours=r"spec.maxReplicas', 'FieldValueRequired"),
    "a priority level's type is required": only(
        rf"spec{PATH}type', 'FieldValueNotSupported", rf"spec{PATH}type', 'FieldValueRequired"
    ),
    "an Ingress's backend is required": r"^FIELDS ingress .* \| \[\(.*(must set one of resource|service.port: Required)",
    "drivers are told of serviceAccountTokenInSecrets": r"^WARNING driver .* \| \[\] \| .*serviceAccountTokenInSecrets",
    "columns": r"^OBJECT (account|seeds.example.com) table",
    "fields of allocation results": r"^OBJECT claim status .* \| \S+\.(allocationTimestamp|binding\w+|shareID)=<absent>|^STRICT claim status \S+shareID=",
    "devices are optional": r"^OBJECT .* \| .spec.devices=null \| .spec.devices=<absent>$",
    "formats of names and numbers": r"for format k8s-\w+-name|schema format k8s-|Checked value must be of type",
    "CEL's list functions": r"^LAX (rule|policy) compiles: .*undeclared reference to '(sort|sortBy|slice|flatten|distinct|reverse|lists|range)'",
    "exec needs create": r"^CODE .* gets pods/a/exec",
    "impersonation without a user is a 400": r"^CODE impersonate .*without impersonating a user",
    "bootstrap roles": r"^OBJECT bootstrap (cluster)?roles |^OBJECT node may \w+ events.events",
    "a resize changes only CPU and memory": r"^STRICT free/resize .*ephemeral-storage.* \| 200 \| 422 .*only cpu and memory",
    "a resize needs its node": r"^STRICT \S+/resize .* \| 200 \| 403 .*(node .* not found|enough allocatable)",
    "a node cannot set owners": r"^STRICT node registers .*not allowed to set ownerReferences",
}
# By the first words of the row.
DOCUMENTED = {
    "JSON with bytes that are not UTF-8": r"^STRICT JSON Latin-1",
    "a quoted YAML string": r"invalid indentation in multiline quoted scalar",
    "YAML 1.2": r"^LAX (YAML |JSON |value '|'data).* as (apply-patch\+)?yaml",
    "a projected token": r"^STRICT .*serviceAccountToken.path=.*conflicting duplicate paths",
    "a StatefulSet's `maxUnavailable`": r"^\w+ sts \w+ spec.updateStrategy.rollingUpdate.maxUnavailable",
    "a Service's condition": r"^OBJECT .*lastTransitionTime=null \| .*1970-",
    "`/openapi/v3/`": r"^OBJECT path /openapi/v3/ \| =404 \| =200",
    "an unknown key in the audit policy": r"^STRICT --audit-policy-file: an unknown key",
    "odd paths": r"\| 400 invalid name or namespace",
    "an empty list or map": r"^OBJECT .* \| \S+=null \| \S+=\[\]$|^(LAX|OBJECT|MANAGED) [^|]*(=\[\]|=\{\}|caBundle=\"\") \| "
    r"(422 .*(cannot be set|may not be set for Res|at least one Policy|is immutable when)|.metadata.generation=2|.metadata.managedFields=<absent>)",
    "status that controllers write": r"^OBJECT policy .* \| .status.observedGeneration=<absent>|^(OBJECT|MANAGED) cidr .*(service-cidr-finalizer|Service CIDR is ready)|^OBJECT cidr delete",
    "node ports in a dry run": r"^(STRICT|FIELDS) svc.*ort=.*provided port is not in the valid range",
    "requests that Kubernetes answers with 500": r"^(CODE|LAX) .* \| 500 .* \| (4\d\d |200$)",
    "a patch with another `uid`": r"^CODE .*uid: other.*Precondition failed: UID",
    "replicas that nobody owns": r"^OBJECT owners after scale|^LAX .*before-first-apply|^MANAGED Deployment .*/scale",
    "`managedFields: []`": r"^(OBJECT managedFields: \[\] \| =\[\]|MANAGED built-in \S+ \{metadata: \{managedFields: \[\]\}\} \| \S+=<absent>)",
    "a valid object that field management cannot read": r"^MANAGED (account \w+ secrets|value [^|]*(X-int-or-string: true, type: string|X-list-type: set))"
    r"[^|]* \| .metadata.managedFields=<absent> ",
    "a stored value that fails a newer CEL rule": r"^WARNING ratchet .*failed rule.* \| \[\]$",
    "an apply to the status of": r"^STRICT Service .*/status.* \| 201 \| 404",
    "the QoS class": r"^OBJECT .*resources.*qosClass=BestEffort \| .status.qosClass=Burstable",
    "quirks of Go's libraries": r"multipleOf: |for format (hostname|email)|\(a\{40\}\)\{40\}|value (\[1, )?1\.0\b|(replicas|value): [12]\.0\}"
    r"|\.isInteger\(\)|json-patch\+json (null|\[\{op: copy, from: /metadata/none)|^OBJECT custom merge-patch\+json pod .*=null$",
    "columns of IPAddresses": r"^OBJECT (10.200.0.5|capacity) table",
    "JSON in annotations": r"^OBJECT hpa-old .* \| .metadata.annotations.autoscaling.alpha",
    "errors in JSON": r"^OBJECT (not found, pretty|not acceptable|characters that Go escapes) as |nosniff$",
    "consumable capacity": r"^OBJECT resourceslice update spec.devices.0.(allowMultiple|bind|capacity.m.requestPolicy).*generation=2",
    "`/debug/`": r"^OBJECT path /(debug/|healthz/autoregister|readyz/autoregister|livez/autoregister)",
}


def reason(name: str, difference: Difference) -> str | None:
    text = f"{difference.kind} {name} | {difference.real} | {difference.ours}"
    for source, patterns in [("since 1.34", SINCE_1_34), ("differences.md", DOCUMENTED)]:
        for why, pattern in patterns.items():
            if re.search(pattern, text, re.DOTALL):
                return f"{source}: {why}"
    return None

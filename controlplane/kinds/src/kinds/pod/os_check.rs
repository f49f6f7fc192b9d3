//! Checks of what a pod may set on each operating system, and of Windows' security options.

use std::sync::LazyLock;

use kijabi_model::field::FieldError;
use regex::Regex;
use serde_json::Value;

use super::all_containers;
use crate::check;
use crate::kinds::look::Look;

const LINUX_OF_SPEC: &[&str] = &["hostUsers", "hostPID", "hostIPC", "shareProcessNamespace"];
/// The Linux-only fields of a pod's or container's security context.
const LINUX_OF_CONTEXT: &[&str] = &[
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "fsGroup",
    "fsGroupChangePolicy",
    "sysctls",
    "capabilities",
    "readOnlyRootFilesystem",
    "privileged",
    "allowPrivilegeEscalation",
    "procMount",
    "runAsUser",
    "runAsGroup",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "seLinuxChangePolicy",
];
const CREDENTIAL_SPEC_BYTES_MAX: usize = 64 * 1024;
const DOMAIN_BYTES_MAX: usize = 255;
const USER_BYTES_MAX: usize = 104;

/// A NetBIOS name or a DNS name.
static DOMAIN: LazyLock<Regex> = LazyLock::new(|| {
    let label = "[a-zA-Z0-9](?:[a-zA-Z0-9-]{0,61}[a-zA-Z0-9])?";
    let pattern = format!(r#"^(?:[^\\/:*?"<>|.][^\\/:*?"<>|]{{0,14}}|{label}(?:\.{label})*)$"#);
    Regex::new(&pattern).expect("a constant pattern compiles")
});

/// The `os` of a pod, and the fields that it rules out.
pub(super) fn os(spec: &Value, path: &str) -> Vec<FieldError> {
    let (of_spec, of_context, detail): (&[&str], &[&str], _) = match spec["os"].text("name") {
        "linux" => (&[], &["windowsOptions"], "windows options cannot be set for a linux pod"),
        "windows" => (LINUX_OF_SPEC, LINUX_OF_CONTEXT, "cannot be set for a windows pod"),
        "" => return vec![FieldError::required(format!("{path}.os.name"), "")],
        name => return check::one_of(&format!("{path}.os"), name, &["linux", "windows"]),
    };
    let mut errors = Vec::new();
    let mut forbid = |owner: &Value, fields: &[&str], path: &str| {
        let set = fields.iter().filter(|field| owner.has(field));
        errors.extend(set.map(|field| FieldError::forbidden(format!("{path}.{field}"), detail)));
    };
    forbid(spec, of_spec, path);
    for (owner, path) in std::iter::once((spec, path.to_owned())).chain(all_containers(spec, path))
    {
        forbid(&owner["securityContext"], of_context, &format!("{path}.securityContext"));
    }
    errors
}

/// The `windowsOptions` of the security context at `path`.
pub(super) fn windows_options(context: &Value, path: &str) -> Vec<FieldError> {
    let options = &context["windowsOptions"];
    let at = |field: &str| format!("{path}.windowsOptions.{field}");
    let mut errors = Vec::new();
    if let Some(name) = options["gmsaCredentialSpecName"].as_str() {
        errors.extend(check::dns_subdomain(&at("gmsaCredentialSpecName"), name));
    }
    if let Some(text) = options["gmsaCredentialSpec"].as_str()
        && !(1..=CREDENTIAL_SPEC_BYTES_MAX).contains(&text.len())
    {
        let why =
            if text.is_empty() { "cannot be an empty string" } else { "size must be under 64 KiB" };
        errors.push(check::invalid(
            at("gmsaCredentialSpec"),
            text,
            &format!("gmsaCredentialSpec {why}"),
        ));
    }
    if let Some(name) = options["runAsUserName"].as_str() {
        let invalid =
            |why| check::invalid(at("runAsUserName"), name, &format!("runAsUserName{why}"));
        errors.extend(user_name(name).map(invalid));
    }
    errors
}

/// Validates `user` or `domain\user`.
fn user_name(name: &str) -> Option<&'static str> {
    let (domain, user) =
        name.split_once('\\').map_or((None, name), |(domain, user)| (Some(domain), user));
    let rules = [
        (name.is_empty(), " cannot be an empty string"),
        (name.contains(|one: char| one.is_ascii_control()), " cannot contain control characters"),
        (user.contains('\\'), " cannot contain more than one backslash"),
        (
            domain.is_some_and(|domain| domain.len() > DOMAIN_BYTES_MAX),
            "'s Domain length must be under 256 characters",
        ),
        (
            domain.is_some_and(|domain| !DOMAIN.is_match(domain)),
            "'s Domain doesn't match the NetBios nor the DNS format",
        ),
        (user.is_empty(), "'s User cannot be empty"),
        (user.len() > USER_BYTES_MAX, "'s User length must not be longer than 104 characters"),
        (user.trim_matches(['.', ' ']).is_empty(), "'s User cannot contain only periods or spaces"),
        (
            user.contains(|one: char| "\"/:;|=,+*?<>@[]".contains(one)),
            r#"'s User cannot contain the following characters: "/\:;|=,+*?<>@[]"#,
        ),
    ];
    rules.into_iter().find_map(|(is_broken, why)| is_broken.then_some(why))
}

/// Host processes: all containers of a pod or none, and only in the host's network.
pub(super) fn host_process(spec: &Value, path: &str) -> Vec<FieldError> {
    let said = |owner: &Value| owner["securityContext"]["windowsOptions"]["hostProcess"].as_bool();
    let (mut errors, mut any, mut all) = (Vec::new(), false, true);
    for (container, path) in all_containers(spec, path) {
        if let (Some(of_pod), Some(own)) = (said(spec), said(container))
            && of_pod != own
        {
            let detail = format!(
                "pod hostProcess value must be identical if both are specified, was {of_pod}"
            );
            let path = format!("{path}.securityContext.windowsOptions.hostProcess");
            errors.push(FieldError::invalid(path, &own.into(), &detail));
        }
        let is_host_process = said(container).or(said(spec)) == Some(true);
        any |= is_host_process;
        all &= is_host_process;
    }
    if any && !all {
        let detail = "If pod contains any hostProcess containers then all containers must be HostProcess containers";
        errors.push(check::invalid(path, "", detail));
    }
    if any && !spec.flag("hostNetwork") {
        let detail = "hostNetwork must be true if pod contains any hostProcess containers";
        errors.push(FieldError::invalid(format!("{path}.hostNetwork"), &false.into(), detail));
    }
    errors
}

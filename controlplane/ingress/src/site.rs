//! Compiles an Ingress into its settings, users, path rules and problems.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress};
use kijabi_client::{Cache, Key};
use kube::ResourceExt as _;
use regex::bytes::{Regex, RegexBuilder};

use crate::access::Users;
use crate::annotations::{NGINX, SHARE_WITH, Settings};
use crate::class::{ClassSettings, PASSTHROUGH};
use crate::failure::Problem;
use crate::limits::{REGEX_BYTES_MAX, REGEXES_MAX};
use crate::metrics::Meter;
use crate::path;
use crate::rule_stats::Outcomes;
use crate::target::Target;

/// Characters that make a path look like a regular expression. A dot alone does not.
const REGEX_MARKS: [char; 10] = ['(', '[', '{', '*', '+', '?', '|', '^', '$', '\\'];

/// What all rules of an Ingress share.
#[derive(Debug)]
pub(crate) struct Site {
    pub(crate) key: Key,
    pub(crate) settings: Settings,
    pub(crate) users: Option<Users>,
    /// Whether it has a `tls` section, even one whose certificate is missing.
    pub(crate) has_tls: bool,
    pub(crate) meter: Arc<Meter>,
}

impl Site {
    /// A refused Ingress keeps its paths, so that their requests do not fall to a wider rule.
    pub(crate) fn is_refused(&self) -> bool {
        !self.settings.refusals.is_empty()
    }

    /// Whether it has any access restriction.
    pub(crate) fn is_guarded(&self) -> bool {
        let Settings { allowed, denied, external_auth, .. } = &self.settings;
        self.is_refused()
            || self.users.is_some()
            || external_auth.is_some()
            || !allowed.is_empty()
            || !denied.is_empty()
    }
}

#[derive(Debug)]
pub(crate) struct Rule {
    pub(crate) pattern: Pattern,
    /// `None` if the backend is not a Service.
    pub(crate) target: Option<Target>,
    pub(crate) outcomes: Outcomes,
    pub(crate) site: Arc<Site>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Exact,
    #[default]
    Prefix,
    /// `ImplementationSpecific`: a prefix of whole segments here, any prefix in nginx.
    Specific,
    Regex,
    /// The literal beginning of a regular expression that does not compile.
    Broken,
}

#[derive(Debug, Default)]
pub(crate) struct Pattern {
    pub(crate) kind: Kind,
    /// As the Ingress has it.
    pub(crate) text: String,
    /// Normalised; a prefix has no slash at its end.
    pub(crate) literal: Vec<u8>,
    pub(crate) regex: Option<Regex>,
    pub(crate) rewrites: bool,
}

impl Pattern {
    /// `may_compile` is false once the Ingress has reached its limit of regular expressions.
    fn new(rule: &HTTPIngressPath, settings: &mut Settings, may_compile: bool) -> Self {
        let text = rule.path.clone().filter(|it| !it.is_empty()).unwrap_or_else(|| "/".to_owned());
        let rewrites = settings.rewrite.as_ref().is_some_and(|it| it.target != text);
        let mut kind = match rule.path_type.as_str() {
            "Exact" if !settings.uses_regex || !text.contains(REGEX_MARKS) => Kind::Exact,
            _ if settings.uses_regex || rewrites => Kind::Regex,
            "Prefix" => Kind::Prefix,
            _ => Kind::Specific,
        };
        let decoded = path::decode(text.as_bytes());
        let mut literal = path::resolve(&decoded).unwrap_or(decoded);
        if matches!(kind, Kind::Prefix | Kind::Specific) {
            literal.pop_if(|last| *last == b'/');
        }
        let mut regex = None;
        if kind == Kind::Regex || (kind != Kind::Exact && text.contains(REGEX_MARKS)) {
            let compiled = if may_compile {
                compile(&text)
            } else {
                Err(format!("an Ingress may have {REGEXES_MAX} regular expressions"))
            };
            match compiled {
                Ok(compiled) => regex = Some(compiled),
                Err(error) if kind == Kind::Regex => {
                    settings.refusals.push(format!("path {text}: {error}"));
                    let mut start = text.split(|it| it == '.' || REGEX_MARKS.contains(&it));
                    (kind, literal) = (Kind::Broken, start.next().unwrap_or_default().into());
                }
                Err(_) => {}
            }
        }
        Self { kind, text, literal, regex, rewrites }
    }

    /// With `as_regex` every path that looks like a regular expression is one. `loosely` adds the paths
    /// that some backend or nginx takes for the same: another case, a trailing slash, a longer segment.
    pub(crate) fn matches(&self, path: &[u8], as_regex: bool, loosely: bool) -> bool {
        if let Some(regex) = &self.regex {
            let is_regex = as_regex || self.kind == Kind::Regex;
            if (is_regex || loosely) && regex.is_match(path) {
                return true;
            }
            if is_regex {
                return false;
            }
        }
        let literal = match self.literal.strip_suffix(b"/") {
            Some(bare) if loosely && self.kind == Kind::Exact => bare,
            _ => self.literal.as_slice(),
        };
        let Some((start, rest)) = path.split_at_checked(literal.len()) else { return false };
        let starts = start == literal || (loosely && start.eq_ignore_ascii_case(literal));
        starts
            && match self.kind {
                Kind::Exact => rest.is_empty() || (loosely && rest == b"/"),
                Kind::Specific if loosely => true,
                Kind::Prefix | Kind::Specific => rest.is_empty() || rest.starts_with(b"/"),
                Kind::Regex | Kind::Broken => true,
            }
    }

    /// Exact paths go first, then the longer one, in ingress-nginx's order.
    pub(crate) fn rank(&self) -> (bool, usize, &str) {
        let is_regex = matches!(self.kind, Kind::Regex | Kind::Broken);
        let length = if is_regex { self.text.len() } else { self.literal.len() + 1 };
        (self.kind == Kind::Exact, length, &self.text)
    }
}

fn compile(path: &str) -> Result<Regex, String> {
    RegexBuilder::new(&format!("^{path}"))
        .case_insensitive(true)
        .unicode(false)
        .dot_matches_new_line(true)
        .size_limit(REGEX_BYTES_MAX)
        .dfa_size_limit(REGEX_BYTES_MAX)
        .build()
        // The earlier lines only point at the error's position.
        .map_err(|error| error.to_string().lines().last().unwrap_or_default().to_owned())
}

/// An Ingress, ready to be put into the routing table.
#[derive(Debug)]
pub(crate) struct Compiled {
    pub(crate) ingress: Arc<Ingress>,
    pub(crate) site: Arc<Site>,
    /// By host in lower case, which is empty for any host.
    pub(crate) hosts: BTreeMap<String, Vec<Arc<Rule>>>,
    pub(crate) fallback: Option<Arc<Rule>>,
    pub(crate) problems: Vec<Problem>,
    /// The settings that it was compiled with.
    class: Arc<ClassSettings>,
    /// The Secret that its users were read from.
    auth_secret: Option<(Key, Option<Arc<Secret>>)>,
}

impl Compiled {
    pub(crate) fn new(
        ingress: Arc<Ingress>,
        secrets: &Cache<Secret>,
        meter: Arc<Meter>,
        class: Arc<ClassSettings>,
    ) -> Self {
        let (key, may_pass) = (Key::of(&*ingress), class.allows_passthrough);
        let mut settings = settings_of(&ingress, &class);
        let auth_secret = settings.auth_secret.as_deref().map(|name| {
            let (namespace, name) = name.split_once('/').unwrap_or((&key.namespace, name));
            let secret = Key::new(namespace, name);
            let found = secrets.get(&secret);
            (secret, found)
        });
        let users = auth_secret.as_ref().and_then(|(name, secret)| {
            let users = match secret {
                _ if name.namespace != key.namespace => Err("it is in another namespace".into()),
                Some(secret) => Users::read(secret, settings.is_auth_map),
                None => Err("it does not exist".to_owned()),
            };
            users.map_err(|error| settings.refusals.push(format!("Secret {name}: {error}"))).ok()
        });
        let spec = ingress.spec.as_ref().filter(|_| !settings.is_canary);
        let (mut patterns, mut regexes) = (Vec::new(), 0);
        for rule in spec.iter().flat_map(|spec| spec.rules.iter().flatten()) {
            let mut paths = Vec::new();
            for path in rule.http.iter().flat_map(|http| &http.paths) {
                let pattern = Pattern::new(path, &mut settings, regexes < REGEXES_MAX);
                regexes +=
                    usize::from(pattern.kind == Kind::Regex || pattern.text.contains(REGEX_MARKS));
                paths.push((pattern, &path.backend));
            }
            patterns.push((rule.host.as_deref().unwrap_or_default().to_ascii_lowercase(), paths));
        }
        if settings.is_passthrough {
            let has_root = |host: &String| {
                let own = patterns.iter().filter(|it| it.0 == *host);
                !host.is_empty()
                    && !host.starts_with('*')
                    && own.flat_map(|it| &it.1).any(|it| it.0.text == "/")
            };
            check_passthrough(
                &mut settings,
                may_pass,
                may_pass && patterns.iter().all(|it| has_root(&it.0)),
            );
        }
        let site = Arc::new(Site { key, settings, users, has_tls: has_tls(&ingress), meter });
        let rule = |(pattern, backend)| {
            let target = Target::of(&site.key.namespace, backend);
            Arc::new(Rule { outcomes: Outcomes::default(), pattern, target, site: site.clone() })
        };
        let mut hosts = BTreeMap::<String, Vec<Arc<Rule>>>::new();
        for (host, paths) in patterns {
            hosts.entry(host).or_default().extend(paths.into_iter().map(rule));
        }
        let fallback = spec.and_then(|spec| spec.default_backend.as_ref());
        let fallback = fallback.map(|backend| rule((Pattern::default(), backend)));
        let problems = problems(&site, &class, hosts.values().flatten().chain(&fallback));
        Self { ingress, site, hosts, fallback, problems, class, auth_secret }
    }

    /// Whether compiling again would give the same.
    pub(crate) fn is_current(
        &self,
        ingress: &Arc<Ingress>,
        secrets: &Cache<Secret>,
        class: &Arc<ClassSettings>,
    ) -> bool {
        let is_same = |(key, read): &(Key, Option<Arc<Secret>>)| {
            secrets.get(key).as_ref().map(Arc::as_ptr) == read.as_ref().map(Arc::as_ptr)
        };
        Arc::ptr_eq(&self.ingress, ingress)
            && Arc::ptr_eq(&self.class, class)
            && self.auth_secret.as_ref().is_none_or(is_same)
    }

    pub(crate) fn shared_with(&self) -> Option<&String> {
        self.ingress.annotations().get(SHARE_WITH)
    }
}

fn has_tls(ingress: &Ingress) -> bool {
    ingress.spec.iter().flat_map(|it| &it.tls).any(|it| !it.is_empty())
}

fn settings_of(ingress: &Ingress, class: &ClassSettings) -> Settings {
    let mut settings = Settings::parse(&class.with_defaults(ingress.annotations()));
    if has_tls(ingress) {
        settings.force_ssl_redirect |= settings.ssl_redirect;
        let key = format!("{NGINX}ssl-redirect");
        let is_declined = !settings.force_ssl_redirect && ingress.annotations().contains_key(&key);
        if is_declined && settings.authenticates() {
            settings.ignored.push(format!("{key} (authentication needs HTTPS)"));
        }
    }
    // They would be checked against the proxy's address, and might admit all of its clients.
    if class.has_invalid_proxies && !(settings.allowed.is_empty() && settings.denied.is_empty()) {
        let why = "it has source ranges, and the IngressClass has an invalid list of proxies";
        settings.refusals.push(why.to_owned());
    }
    settings
}

/// The backend may rely on client certificates, so this never falls back to terminating TLS.
fn check_passthrough(settings: &mut Settings, may_pass: bool, has_roots: bool) {
    let why = if !may_pass {
        format!("is off until the IngressClass kijabi has the annotation {PASSTHROUGH}: \"true\"")
    } else if !has_roots {
        "needs hosts without wildcards, each with the path /".to_owned()
    } else if settings.authenticates() {
        "would bypass authentication".to_owned()
    } else {
        return;
    };
    settings.refusals.push(format!("ssl-passthrough {why}"));
    settings.refuses_hosts = true;
}

fn problems<'a>(
    site: &Site,
    class: &ClassSettings,
    rules: impl Iterator<Item = &'a Arc<Rule>>,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut list = |reason, intro: &str, items: &[String]| {
        if !items.is_empty() {
            problems.push(Problem::new(
                &site.key,
                reason,
                format!("{intro}: {}", items.join("; ")),
            ));
        }
    };
    let settings = &site.settings;
    list("Refused", "Not served, its requests are answered with 503", &settings.refusals);
    if settings.is_canary {
        list("Refused", "Not served", &["canary Ingresses are not supported".to_owned()]);
    }
    list("IgnoredAnnotations", "These annotations have no effect", &settings.ignored);
    list("BadClass", "These annotations of IngressClasses have no effect", &class.ignored);
    if let Some(users) = &site.users {
        list("UnusablePassword", "Some users cannot log in", &users.unusable);
    }
    let (mut literal, mut not_services) = (Vec::new(), Vec::new());
    for Rule { pattern, target, .. } in rules.map(AsRef::as_ref) {
        if pattern.regex.is_some() && pattern.kind != Kind::Regex {
            literal.push(pattern.text.clone());
        }
        if target.is_none() {
            not_services
                .push(if pattern.text.is_empty() { "default" } else { &pattern.text }.into());
        }
    }
    let intro = "Matched literally, unless an Ingress of the host has the annotation use-regex";
    list("LiteralPath", intro, &literal);
    list("UnsupportedBackend", "Only Services are supported as backends", &not_services);
    problems
}

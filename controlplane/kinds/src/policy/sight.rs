//! What expressions of policies may name, and compiling them.
//!
//! Owns: the types of the variables. `object`, `oldObject` and `params` have none, since a policy may be
//! for several kinds.

use std::sync::LazyLock;

use crate::cel::{Environment, Object, Program, Refusal, Type};

/// Which variables there are beside those that there always are.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sight {
    pub(crate) params: bool,
    pub(crate) authorizer: bool,
}

/// Why an expression is not taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wrong {
    /// The text is at fault.
    Invalid(String),
    /// It could never be evaluated.
    Internal(String),
}

impl From<Wrong> for String {
    fn from(wrong: Wrong) -> Self {
        match wrong {
            Wrong::Invalid(text) | Wrong::Internal(text) => text,
        }
    }
}

static REQUEST: LazyLock<Type> = LazyLock::new(|| {
    let texts = || Type::list(Type::Text);
    let place = |name: &str, last: &str| {
        Object::known(name, &[("group", Type::Text), ("version", Type::Text), (last, Type::Text)])
    };
    let kind = || place("kubernetes.GroupVersionKind", "kind");
    let resource = || place("kubernetes.GroupVersionResource", "resource");
    let user = Object::known(
        "kubernetes.UserInfo",
        &[
            ("username", Type::Text),
            ("uid", Type::Text),
            ("groups", texts()),
            ("extra", Type::map(Type::Text, texts())),
        ],
    );
    Object::known(
        "kubernetes.AdmissionRequest",
        &[
            ("kind", kind()),
            ("resource", resource()),
            ("subResource", Type::Text),
            ("requestKind", kind()),
            ("requestResource", resource()),
            ("requestSubResource", Type::Text),
            ("name", Type::Text),
            ("namespace", Type::Text),
            ("operation", Type::Text),
            ("userInfo", user),
            ("dryRun", Type::Bool),
            ("options", Type::Dyn),
        ],
    )
});

static NAMESPACE: LazyLock<Type> = LazyLock::new(|| {
    let texts = || Type::list(Type::Text);
    let pairs = || Type::map(Type::Text, Type::Text);
    let metadata = Object::known(
        "kubernetes.NamespaceMetadata",
        &[
            ("name", Type::Text),
            ("generateName", Type::Text),
            ("namespace", Type::Text),
            ("labels", pairs()),
            ("annotations", pairs()),
            ("UID", Type::Text),
            ("creationTimestamp", Type::Timestamp),
            ("deletionGracePeriodSeconds", Type::Int),
            ("deletionTimestamp", Type::Timestamp),
            ("generation", Type::Int),
            ("resourceVersion", Type::Text),
            ("finalizers", texts()),
        ],
    );
    let condition = Object::known(
        "kubernetes.NamespaceCondition",
        &[
            ("status", Type::Text),
            ("type", Type::Text),
            ("lastTransitionTime", Type::Timestamp),
            ("message", Type::Text),
            ("reason", Type::Text),
        ],
    );
    let spec = Object::known("kubernetes.NamespaceSpec", &[("finalizers", texts())]);
    let status = [("conditions", Type::list(condition)), ("phase", Type::Text)];
    let status = Object::known("kubernetes.NamespaceStatus", &status);
    let parts = [("metadata", metadata), ("spec", spec), ("status", status)];
    Object::known("kubernetes.Namespace", &parts)
});

impl Sight {
    /// What expressions may name that know no variables of a policy.
    pub(crate) fn environment(self) -> Environment {
        let mut environment = Environment::default()
            .with("object", Type::Dyn)
            .with("oldObject", Type::Dyn)
            .with("request", REQUEST.clone())
            .with("namespaceObject", NAMESPACE.clone());
        if self.params {
            environment = environment.with("params", Type::Dyn);
        }
        if self.authorizer {
            let of = |name| Type::Named(name);
            environment = environment
                .with("authorizer", of("kubernetes.authorization.Authorizer"))
                .with("authorizer.requestResource", of("kubernetes.authorization.ResourceCheck"));
        }
        environment
    }
}

/// Lets expressions name a variable of the policy.
pub(crate) fn add_variable(environment: &mut Environment, name: &str, ty: Type) {
    environment.add_field("variables", name, ty);
}

/// The type of a variable whose expression has this one: what is special is taken for anything.
pub(crate) fn simple(ty: &Type) -> Type {
    match ty {
        Type::List(items) => Type::list(simple(items)),
        Type::Map(keys, values) => Type::map(simple(keys), simple(values)),
        Type::Bool
        | Type::Int
        | Type::Uint
        | Type::Double
        | Type::Text
        | Type::Bytes
        | Type::Duration
        | Type::Timestamp
        | Type::Null => ty.clone(),
        _ => Type::Dyn,
    }
}

/// Compiles an expression. Its values must be of one of the types, if any are named.
pub(crate) fn compile(
    source: &str,
    environment: &Environment,
    wanted: &[Type],
) -> Result<Program, Wrong> {
    let program = Program::new(source, environment, None).map_err(|why| match why {
        Refusal::Wrong(text) => Wrong::Invalid(format!("compilation failed: {text}")),
        Refusal::Hopeless(text) => Wrong::Internal(format!("program instantiation failed: {text}")),
    })?;
    if wanted.is_empty() || wanted.contains(program.result()) {
        return Ok(program);
    }
    let shown = |ty: &Type| match ty {
        Type::Null => "null_type".to_owned(),
        other => other.to_string(),
    };
    let wanted: Vec<_> = wanted.iter().map(shown).collect();
    let wanted = match wanted.as_slice() {
        [one] => one.clone(),
        several => format!("one of [{}]", several.join(" ")),
    };
    let found = shown(program.result());
    Err(Wrong::Invalid(format!("must evaluate to {wanted} but got {found}")))
}

/// The type of an expression's values, whatever it is to be used for, or what is wrong with it.
pub(super) fn type_of(source: &str, environment: &Environment) -> Result<Type, String> {
    match Program::new(source, environment, None) {
        Ok(program) => Ok(program.result().clone()),
        Err(Refusal::Wrong(text)) => Err(text),
        Err(Refusal::Hopeless(_)) => Ok(Type::Dyn),
    }
}

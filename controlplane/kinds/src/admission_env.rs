//! The CEL environment of admission expressions, and their compilation.
//!
//! `object`, `oldObject` and `params` are dynamically typed, since a policy may match several
//! kinds.

use std::sync::LazyLock;

use kijabi_cel::{Environment, Object, Program, Refusal, Type};

/// Which of the optional variables are declared.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OptionalVars {
    pub(crate) params: bool,
    pub(crate) authorizer: bool,
}

/// Why an expression does not compile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CompileError {
    /// The expression is invalid.
    Invalid(String),
    /// It is well-typed but could never be evaluated.
    Internal(String),
}

impl From<CompileError> for String {
    fn from(wrong: CompileError) -> Self {
        match wrong {
            CompileError::Invalid(text) | CompileError::Internal(text) => text,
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

impl OptionalVars {
    /// The base environment, without a policy's own variables.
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

/// Declares one of the policy's `variables`.
pub(crate) fn add_variable(environment: &mut Environment, name: &str, ty: Type) {
    environment.add_field("variables", name, ty);
}

/// The declared type of a variable whose expression has type `ty`. Special types become `dyn`.
pub(crate) fn variable_type(ty: &Type) -> Type {
    match ty {
        Type::List(items) => Type::list(variable_type(items)),
        Type::Map(keys, values) => Type::map(variable_type(keys), variable_type(values)),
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

/// Compiles an expression and checks its result type against the allowed types, if any.
pub(crate) fn compile(
    source: &str,
    environment: &Environment,
    wanted: &[Type],
) -> Result<Program, CompileError> {
    let program = Program::new(source, environment, None).map_err(|why| match why {
        Refusal::Wrong(text) => CompileError::Invalid(format!("compilation failed: {text}")),
        Refusal::Hopeless(text) => {
            CompileError::Internal(format!("program instantiation failed: {text}"))
        }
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
    Err(CompileError::Invalid(format!("must evaluate to {wanted} but got {found}")))
}

/// Type-checks an expression and returns its result type.
pub(crate) fn type_of(source: &str, environment: &Environment) -> Result<Type, String> {
    match Program::new(source, environment, None) {
        Ok(program) => Ok(program.result().clone()),
        Err(Refusal::Wrong(text)) => Err(text),
        Err(Refusal::Hopeless(_)) => Ok(Type::Dyn),
    }
}

/// The required result type of a mutation's expression.
pub(crate) fn mutation_type(is_patch: bool) -> Type {
    if is_patch { Type::list(Object::patch()) } else { Object::any("Object") }
}

//! Maps a JWT's claims to a user, and applies the claim and user validation rules.

use std::collections::BTreeMap;

use kijabi_cel::{CALL_MAX, Environment, Meter, Program, Refusal, Type, Value as CelValue};
use kijabi_model::well_known::CREDENTIAL_ID;
use serde_json::{Value, json};

use super::file::{Jwt, Source};
use crate::base::user::User;

/// An issuer's compiled claim mappings and validation rules.
#[derive(Debug)]
pub(super) struct Mapping {
    name: Part,
    groups: Option<Part>,
    uid: Option<Part>,
    extra: Vec<(String, Expression)>,
    required: Vec<(String, String)>,
    claim_rules: Vec<(Expression, String)>,
    user_rules: Vec<(Expression, String)>,
}

#[derive(Debug)]
enum Part {
    Claim { name: String, prefix: String },
    Expression(Expression),
}

#[derive(Debug)]
struct Expression {
    program: Program,
    variable: &'static str,
}

impl Expression {
    fn new(
        path: &str,
        source: &str,
        variable: &'static str,
        is_rule: bool,
    ) -> Result<Self, String> {
        let known = Environment::default().with(variable, Type::map(Type::Text, Type::Dyn));
        let program = Program::new(source, &known, None).map_err(|why| match why {
            Refusal::Wrong(text) | Refusal::Hopeless(text) => {
                format!("{path}: Invalid value: {source:?}: compilation failed: {text}")
            }
        })?;
        if is_rule && *program.result() != Type::Bool {
            return Err(format!("{path}: Invalid value: {source:?}: must evaluate to bool"));
        }
        Ok(Self { program, variable })
    }

    /// Evaluates the expression with its variable bound to `of`.
    fn evaluate(&self, of: &Value) -> Result<Value, String> {
        let scope = [(self.variable, CelValue::plain(of))];
        let value = self.program.run(&scope, &mut Meter::new(CALL_MAX));
        let value = value.map_err(|why| why.to_string())?;
        value.to_json().ok_or_else(|| "the value has no form in JSON".to_owned())
    }
}

/// The non-empty strings of a string or a list.
fn texts(value: &Value) -> Result<Vec<String>, String> {
    let wrong = || "expression must return a string or a list of strings".to_owned();
    let text = |value: &Value| value.as_str().map(str::to_owned).ok_or_else(wrong);
    match value {
        Value::Null => Ok(Vec::new()),
        Value::Array(all) => {
            let all: Result<Vec<String>, String> = all.iter().map(text).collect();
            all.map(|all| all.into_iter().filter(|one| !one.is_empty()).collect())
        }
        Value::String(one) if one.is_empty() => Ok(Vec::new()),
        one => text(one).map(|one| vec![one]),
    }
}

impl Part {
    fn new(path: &str, source: &Source, needs_prefix: bool) -> Result<Option<Self>, String> {
        match (source.claim.is_empty(), source.expression.is_empty()) {
            (true, true) => Ok(None),
            (false, false) => {
                Err(format!("{path}: Invalid value: claim and expression can't both be set"))
            }
            (true, false) if source.prefix.is_some() => Err(format!(
                "{path}.prefix: Invalid value: prefix can't be set when expression is set"
            )),
            (true, false) => {
                let path = format!("{path}.expression");
                Expression::new(&path, &source.expression, "claims", false)
                    .map(|expression| Some(Self::Expression(expression)))
            }
            (false, true) if needs_prefix && source.prefix.is_none() => Err(format!(
                "{path}.prefix: Required value: prefix is required when claim is set. It can be set \
                 to an empty string to disable prefixing"
            )),
            (false, true) => {
                let prefix = source.prefix.clone().unwrap_or_default();
                Ok(Some(Self::Claim { name: source.claim.clone(), prefix }))
            }
        }
    }

    fn texts(&self, claims: &Value) -> Result<Vec<String>, String> {
        match self {
            Self::Claim { name, prefix } => {
                let all = texts(&claims[name]).map_err(|_| format!("parse claim {name:?}"))?;
                Ok(all.into_iter().map(|one| format!("{prefix}{one}")).collect())
            }
            Self::Expression(expression) => texts(&expression.evaluate(claims)?),
        }
    }

    fn text(&self, claims: &Value) -> Result<String, String> {
        match self {
            Self::Claim { name, prefix } => match &claims[name] {
                Value::String(text) if !text.is_empty() => Ok(format!("{prefix}{text}")),
                Value::String(_) | Value::Null => Err(format!("claim not present: {name}")),
                _ => Err(format!("parse claim {name:?}")),
            },
            Self::Expression(expression) => match expression.evaluate(claims)? {
                Value::String(text) if !text.is_empty() => Ok(text),
                Value::String(_) => Err("empty value via CEL expression is not allowed".into()),
                _ => Err("expression must return a string".into()),
            },
        }
    }
}

impl Mapping {
    pub(super) fn new(settings: &Jwt) -> Result<Self, String> {
        let mappings = &settings.claim_mappings;
        let part = |field: &str, source: &Source, needs_prefix: bool| {
            Part::new(&format!("claimMappings.{field}"), source, needs_prefix)
        };
        let name = part("username", &mappings.username, true)?;
        let name =
            name.ok_or("claimMappings.username: Required value: claim or expression is required")?;
        let (mut required, mut claim_rules) = (Vec::new(), Vec::new());
        for (index, rule) in settings.claim_validation_rules.iter().enumerate() {
            let path = format!("claimValidationRules[{index}]");
            match (rule.claim.is_empty(), rule.expression.is_empty()) {
                (false, true) => required.push((rule.claim.clone(), rule.required_value.clone())),
                (true, false) => {
                    let path = format!("{path}.expression");
                    let expression = Expression::new(&path, &rule.expression, "claims", true)?;
                    claim_rules.push((expression, rule.message.clone()));
                }
                (true, true) => {
                    return Err(format!("{path}: Required value: claim or expression is required"));
                }
                (false, false) => {
                    return Err(format!(
                        "{path}: Invalid value: claim and expression can't both be set"
                    ));
                }
            }
        }
        let user_rules = settings.user_validation_rules.iter().enumerate().map(|(index, rule)| {
            let path = format!("userValidationRules[{index}].expression");
            Ok((Expression::new(&path, &rule.expression, "user", true)?, rule.message.clone()))
        });
        let extra = mappings.extra.iter().enumerate().map(|(index, one)| {
            let path = format!("claimMappings.extra[{index}].valueExpression");
            let expression = Expression::new(&path, &one.value_expression, "claims", false)?;
            Ok((one.key.clone(), expression))
        });
        check_email(settings)?;
        Ok(Self {
            name,
            groups: part("groups", &mappings.groups, true)?,
            uid: part("uid", &mappings.uid, false)?,
            extra: extra.collect::<Result<_, String>>()?,
            required,
            claim_rules,
            user_rules: user_rules.collect::<Result<_, String>>()?,
        })
    }

    /// Maps verified claims to a user.
    pub(super) fn user(&self, claims: &Value) -> Result<User, String> {
        let failed = |what: &'static str| move |why: String| format!("oidc: {what}: {why}");
        if matches!(&self.name, Part::Claim { name, .. } if name == "email")
            && !matches!(claims["email_verified"], Value::Null | Value::Bool(true))
        {
            return Err("oidc: email not verified".into());
        }
        let mut user = User {
            name: self.name.text(claims).map_err(failed("parse username claims"))?,
            ..User::default()
        };
        if let Some(groups) = &self.groups {
            user.groups = groups.texts(claims).map_err(failed("parse groups claim"))?;
        }
        if let Some(uid) = &self.uid {
            user.uid = uid.text(claims).map_err(failed("parse uid claim"))?;
        }
        user.extra = self.extra(claims)?;
        for (claim, wanted) in &self.required {
            match claims[claim].as_str() {
                None => {
                    return Err(format!("oidc: required claim {claim} not present in ID token"));
                }
                Some(value) if value != wanted => {
                    return Err(format!(
                        "oidc: required claim {claim} value does not match. Got = {value}, want = \
                         {wanted}"
                    ));
                }
                Some(_) => {}
            }
        }
        check_rules(&self.claim_rules, claims)
            .map_err(failed("error evaluating claim validation expression"))?;
        let shown = json!({"username": user.name, "uid": user.uid, "groups": user.groups,
            "extra": user.extra});
        check_rules(&self.user_rules, &shown)
            .map_err(failed("error evaluating user info validation rule"))?;
        Ok(user)
    }

    fn extra(&self, claims: &Value) -> Result<BTreeMap<String, Vec<String>>, String> {
        let mut extra = BTreeMap::new();
        if let Some(id) = claims["jti"].as_str().filter(|id| !id.is_empty()) {
            extra.insert(CREDENTIAL_ID.to_owned(), vec![format!("JTI={id}")]);
        }
        for (key, expression) in &self.extra {
            let values = expression.evaluate(claims).and_then(|value| texts(&value));
            let values = values
                .map_err(|why| format!("oidc: error evaluating extra claim expression: {why}"))?;
            if !values.is_empty() {
                extra.insert(key.clone(), values);
            }
        }
        Ok(extra)
    }
}

fn check_rules(rules: &[(Expression, String)], on: &Value) -> Result<(), String> {
    for (rule, message) in rules {
        if rule.evaluate(on)? != true {
            let why = if message.is_empty() { "the expression is false" } else { message };
            return Err(format!("validation expression failed: {why}"));
        }
    }
    Ok(())
}

/// A user name from `claims.email` requires a check of `claims.email_verified`.
fn check_email(settings: &Jwt) -> Result<(), String> {
    let name = &settings.claim_mappings.username.expression;
    let uses = |text: &str, claim: &str| {
        let text = text.replace(".?", ".");
        let after = text.split(claim).skip(1);
        let mut after = after.map(|rest| rest.chars().next());
        after.any(|next| !next.is_some_and(|next| next.is_ascii_alphanumeric() || next == '_'))
    };
    let rules = settings.claim_validation_rules.iter().map(|rule| &rule.expression);
    let extra = settings.claim_mappings.extra.iter().map(|one| &one.value_expression);
    let mut all = rules.chain(extra).chain([name]);
    if uses(name, "claims.email") && !all.any(|text| uses(text, "claims.email_verified")) {
        return Err("claimMappings.username.expression: Invalid value: claims.email_verified must be \
                    used in claimMappings.username.expression or \
                    claimMappings.extra[*].valueExpression or claimValidationRules[*].expression when \
                    claims.email is used in claimMappings.username.expression"
            .into());
    }
    Ok(())
}

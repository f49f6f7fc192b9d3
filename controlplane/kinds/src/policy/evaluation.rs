//! Evaluates a policy's expressions for one request, within a shared cost budget.
//!
//! The policy's variables are evaluated lazily, and at most once.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::fmt::Display;
use std::sync::Arc;

use kijabi_cel::{
    Access, Authorizer, CALL_MAX, Environment, Fault, Key, Map, Meter, Outcome, Program, Question,
    Scope, Type, Value,
};
use serde_json::Value as Json;

use crate::admission_env::{compile, variable_type};

/// The limit on the combined expression depth of variables that refer to each other.
const DEPTH_MAX: usize = 250;

pub(super) const BUDGET_EXCEEDED: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

/// The inputs of an evaluation.
#[derive(Clone, Debug)]
pub struct Subject<'a> {
    /// The object, null on a deletion.
    pub object: &'a Json,
    /// `oldObject`, null on create.
    pub old: &'a Json,
    /// The policy's parameter object, or null.
    pub params: &'a Json,
    /// The request.
    pub request: &'a Json,
    /// The object's namespace, or null.
    pub namespace: &'a Json,
    /// Backs the `authorizer` variable.
    pub authorizer: &'a dyn Authorizer,
    /// The attributes of `authorizer.requestResource`, without a verb.
    pub resource: Question,
}

/// An expression's source, and its program or compile error.
#[derive(Debug)]
pub(super) struct Expression {
    pub(super) source: String,
    pub(super) program: Result<Program, String>,
}

impl Expression {
    pub(super) fn new(source: &str, environment: &Environment, wanted: &[Type]) -> Self {
        let mut program = compile(source, environment, wanted).map_err(Into::into);
        if let Ok(program) = &mut program {
            program.forget_result(variable_type(program.result()));
        }
        Self { source: source.to_owned(), program }
    }

    /// The result type as other expressions see it.
    pub(super) fn result(&self) -> Type {
        self.program.as_ref().map_or(Type::Dyn, |program| program.result().clone())
    }
}

/// The variables that a policy defines.
#[derive(Debug)]
pub(super) struct Variables {
    all: Vec<(Arc<str>, Expression)>,
    /// Indexes by name. Of duplicates, the last wins.
    places: HashMap<Arc<str>, usize>,
    /// A map of just the names, for presence tests.
    names: Value<'static>,
}

impl Variables {
    pub(super) fn new(all: Vec<(Arc<str>, Expression)>) -> Self {
        let places = all.iter().enumerate().map(|(at, (name, _))| (name.clone(), at)).collect();
        let entry = |(name, _): &(Arc<str>, Expression)| {
            (Key::Text(name.clone()), (Value::from(name.to_string()), Value::Null))
        };
        let names: BTreeMap<_, _> = all.iter().map(entry).collect();
        Self { all, places, names: Value::Map(Map::Made(Arc::new(names))) }
    }
}

pub(super) struct BudgetExceeded;

/// A series of evaluations that share variable values and a budget.
pub(super) struct Evaluation<'a, 's> {
    subject: &'s Subject<'a>,
    variables: Option<&'s Variables>,
    known: RefCell<Vec<Option<Outcome<'a>>>>,
    /// The cost of the variables evaluated for the current expression.
    cost: Cell<u64>,
    /// The combined depth of the nested evaluations in progress.
    depth: Cell<usize>,
    budget: u64,
}

impl<'a, 's> Evaluation<'a, 's> {
    pub(super) fn new(
        subject: &'s Subject<'a>,
        variables: Option<&'s Variables>,
        budget: u64,
    ) -> Self {
        let known = RefCell::new(vec![None; variables.map_or(0, |variables| variables.all.len())]);
        Self { subject, variables, known, cost: Cell::default(), depth: Cell::default(), budget }
    }

    /// What is left of the budget.
    pub(super) fn left(&self) -> u64 {
        self.budget
    }

    /// Evaluates an expression. The inner error is its compile or evaluation error.
    pub(super) fn evaluate(
        &mut self,
        expression: &Expression,
    ) -> Result<Result<Value<'a>, String>, BudgetExceeded> {
        let program = match &expression.program {
            Ok(program) => program,
            Err(why) => return Ok(Err(format!("compilation error: {why}"))),
        };
        let mut meter = Meter::new(CALL_MAX);
        let outcome = program.run(&*self, &mut meter);
        let cost = self.cost.take().saturating_add(meter.cost());
        self.budget = self.budget.checked_sub(cost).ok_or(BudgetExceeded)?;
        let failed = |why| format!("expression '{}' resulted in error: {why}", expression.source);
        Ok(outcome.map_err(failed))
    }

    fn composed(&self, name: &str, meter: &mut Meter) -> Option<Outcome<'a>> {
        let variables = self.variables?;
        let at = *variables.places.get(name)?;
        if let Err(why) = meter.charge(1) {
            return Some(Err(why));
        }
        let known = self.known.borrow()[at].clone();
        Some(known.unwrap_or_else(|| {
            // A variable that refers to itself gets this error.
            let open = Fault::Failed(format!("no such key: {name}").into());
            self.known.borrow_mut()[at] = Some(Err(open));
            let (name, expression) = &variables.all[at];
            let outcome = self.compose(name, expression);
            self.known.borrow_mut()[at] = Some(outcome.clone());
            outcome
        }))
    }

    fn compose(&self, name: &str, expression: &Expression) -> Outcome<'a> {
        let failed = |how: &str, why: &dyn Display| {
            Fault::Failed(format!("composited variable {name:?} fails to {how}: {why}").into())
        };
        let program = expression.program.as_ref().map_err(|why| failed("compile", why))?;
        // Differs from Kubernetes: variables are evaluated recursively, so their depth is limited
        // to protect the stack.
        let above = self.depth.get();
        let depth = above + program.depth();
        if depth > DEPTH_MAX {
            return Err(failed("evaluate", &"variables name each other too deeply"));
        }
        self.depth.set(depth);
        let mut meter = Meter::new(CALL_MAX);
        let outcome = program.run(self, &mut meter);
        self.depth.set(above);
        self.cost.set(self.cost.get().saturating_add(meter.cost()));
        outcome.map_err(|why| failed("evaluate", &why))
    }
}

impl<'a> Scope<'a> for Evaluation<'a, '_> {
    fn variable(&self, name: &str, meter: &mut Meter) -> Option<Outcome<'a>> {
        let subject = self.subject;
        Some(Ok(match name {
            "object" => Value::plain(subject.object),
            "oldObject" => Value::plain(subject.old),
            "params" => Value::plain(subject.params),
            "request" => Value::plain(subject.request),
            "namespaceObject" => Value::plain(subject.namespace),
            "variables" => self.variables?.names.clone(),
            "authorizer" => Access::authorizer(subject.authorizer),
            "authorizer.requestResource" => {
                Access::resource(subject.authorizer, subject.resource.clone())
            }
            _ => return self.composed(name.strip_prefix("variables.")?, meter),
        }))
    }
}

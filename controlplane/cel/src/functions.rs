//! Declarations of functions and operators, and the parser of their signatures.

use regex::Regex;

use super::cost::Cost;
use super::meter::Meter;
use super::types::Type;
use super::value::{Outcome, Value};

/// The context of a call.
pub(super) struct Context<'c> {
    pub(super) meter: &'c mut Meter,
    /// The called name; one implementation may serve several functions.
    pub(super) function: &'c str,
    /// The precompiled regular expression, if that argument is constant.
    pub(super) pattern: Option<&'c Regex>,
    /// The statically known result type.
    pub(super) result: &'c Type,
}

/// A function's implementation. The receiver of a member call is the first argument.
pub(super) type Implementation = for<'a> fn(&mut Context<'_>, &[Value<'a>]) -> Outcome<'a>;

/// A function's name, implementation and overloads, written `receiver.(arguments) result`.
pub(super) type Definition = (&'static str, Implementation, &'static [(&'static str, Cost)]);

/// One signature of a function.
#[derive(Debug)]
pub(super) struct Overload {
    pub(super) is_member: bool,
    pub(super) params: Vec<Type>,
    pub(super) result: Type,
    pub(super) cost: Cost,
    /// The number of type variables, which are numbered from 0.
    pub(super) variables: usize,
}

/// A registered function.
#[derive(Debug)]
pub(super) struct Function {
    pub(super) run: Implementation,
    pub(super) overloads: Vec<Overload>,
}

pub(super) fn overload(text: &'static str, cost: Cost) -> Overload {
    let mut reader = SignatureParser { rest: text, letters: Vec::new() };
    let mut params = Vec::new();
    let is_member = !text.starts_with('(');
    if is_member {
        params.push(reader.read());
        reader.skip(".");
    }
    reader.skip("(");
    params.extend(reader.list());
    reader.skip(" ");
    let result = reader.read();
    Overload { is_member, params, result, cost, variables: reader.letters.len() }
}

/// Parses signatures. Single capital letters are type variables.
struct SignatureParser {
    rest: &'static str,
    letters: Vec<&'static str>,
}

impl SignatureParser {
    fn skip(&mut self, text: &str) -> bool {
        let is_there = self.rest.starts_with(text);
        if is_there {
            self.rest = &self.rest[text.len()..];
        }
        is_there
    }

    /// Types up to the closing parenthesis.
    fn list(&mut self) -> Vec<Type> {
        let mut all = Vec::new();
        while !self.skip(")") {
            all.push(self.read());
            self.skip(", ");
        }
        all
    }

    fn read(&mut self) -> Type {
        let end = self.rest.find(|one: char| !one.is_ascii_alphabetic());
        let (name, rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        self.rest = rest;
        let mut inner = if self.skip("(") { self.list() } else { Vec::new() }.into_iter();
        let mut next = || inner.next().unwrap_or_default();
        match name {
            "bool" => Type::Bool,
            "int" => Type::Int,
            "uint" => Type::Uint,
            "double" => Type::Double,
            "string" => Type::Text,
            "bytes" => Type::Bytes,
            "duration" => Type::Duration,
            "timestamp" => Type::Timestamp,
            "list" => Type::list(next()),
            "map" => Type::map(next(), next()),
            "optional" => Type::optional(next()),
            "type" => Type::Meta(next().into()),
            "ip" => Type::Named("net.IP"),
            "cidr" => Type::Named("net.CIDR"),
            "quantity" => Type::Named("kubernetes.Quantity"),
            "url" => Type::Named("kubernetes.URL"),
            "semver" => Type::Named("kubernetes.Semver"),
            "format" => Type::Named("kubernetes.NamedFormat"),
            "authorizer" => Type::Named("kubernetes.authorization.Authorizer"),
            "path" => Type::Named("kubernetes.authorization.PathCheck"),
            "group" => Type::Named("kubernetes.authorization.GroupCheck"),
            "resource" => Type::Named("kubernetes.authorization.ResourceCheck"),
            "decision" => Type::Named("kubernetes.authorization.Decision"),
            letter if letter.len() == 1 => {
                let known = self.letters.iter().position(|one| *one == letter);
                Type::Param(known.unwrap_or_else(|| {
                    self.letters.push(letter);
                    self.letters.len() - 1
                }))
            }
            _ => Type::Dyn,
        }
    }
}

//! Where a write comes from: its program, the action that it is a part of, and an impersonator.
//!
//! All three are kept in the author's `client`, separated by spaces, which no program's name has.

use kijabi_history::Author;

/// How the user agents of Argo CD, Flux, Terraform and similar tools begin, in lower case.
const DEPLOYERS: [&str; 9] = [
    "argocd",
    "kustomize-controller",
    "helm-controller",
    "flux",
    "fleet",
    "kapp",
    "hashicorp",
    "terraform",
    "pulumi",
];

pub(super) struct Origin<'a> {
    pub(super) program: &'a str,
    pub(super) action: &'a str,
    pub(super) impersonator: &'a str,
}

impl<'a> Origin<'a> {
    pub(super) fn of(author: &'a Author) -> Self {
        let mut parts = author.client.splitn(3, ' ');
        let [program, action, impersonator] = std::array::from_fn(|_| parts.next().unwrap_or(""));
        Self { program, action, impersonator }
    }

    pub(super) fn encode(&self) -> String {
        format!("{} {} {}", self.program, self.action, self.impersonator).trim_end().to_owned()
    }
}

/// Whether each run of the program is one action.
pub(super) fn is_command(program: &str) -> bool {
    let name = program.split(['/', '.']).next().unwrap_or_default();
    name.starts_with("kubectl") || name.eq_ignore_ascii_case("helm")
}

/// Whether the program applies what people have declared elsewhere.
pub(super) fn is_deployer(program: &str) -> bool {
    let program = program.to_ascii_lowercase();
    is_command(&program) || DEPLOYERS.iter().any(|start| program.starts_with(start))
}

//! Distinguishes writes by cluster components and autoscalers from those by users.

use kijabi_history::Author;

use super::origin::{Origin, is_command};

const COMPONENTS: [&str; 4] = ["apiserver", "kube-", "kijabi-", "node:"];
/// Suffixes of the controllers' service accounts in `kube-system`, where users keep accounts too.
const CONTROLLERS: [&str; 8] = [
    "-controller",
    "-controller-manager",
    "-autoscaler",
    "-garbage-collector",
    "-binder",
    "-publisher",
    "-signer",
    "-cleaner",
];
/// Parts of the names of autoscalers' accounts or programs. Pipelines scale with service accounts too.
const AUTOSCALERS: [&str; 3] = ["keda", "scaler", "hpa"];

pub(super) fn is_automatic(author: &Author) -> bool {
    // A controller manager may run with a person's kubeconfig, as in a test cluster. Kubernetes' names
    // itself; ours sends no user agent, unlike the tools with which people scale.
    if author.client.starts_with("kube-controller-manager/")
        || Origin::of(author).program.is_empty() && author.subresource == "scale"
    {
        return true;
    }
    let Some(name) = author.user.strip_prefix("system:") else { return false };
    let Some(account) = name.strip_prefix("serviceaccount:") else {
        return COMPONENTS.iter().any(|start| name.starts_with(start));
    };
    let names = [account, Origin::of(author).program];
    let is_autoscaler = author.subresource == "scale"
        && !author.client.starts_with("kubectl")
        && AUTOSCALERS.iter().any(|part| names.iter().any(|it| it.contains(part)));
    is_autoscaler
        || account.starts_with("kube-system:kijabi-")
        || account.starts_with("kube-system:")
            && CONTROLLERS.iter().any(|end| account.ends_with(end))
}

/// Whether a person or their script asked, rather than an operator or one of Kijabi's own commands.
pub(super) fn is_manual(author: &Author) -> bool {
    let program = Origin::of(author).program;
    let is_account = author.user.starts_with("system:");
    !is_automatic(author)
        && (is_command(program)
            || !is_account && !program.is_empty() && !program.starts_with("kijabi"))
}

/// Marks the writes of `kijabi undo` and of operators, also for readers who may not see authors.
pub(super) fn actor(author: &Author) -> Option<&'static str> {
    if Origin::of(author).program.starts_with("kijabi/") {
        return Some("undo");
    }
    (author.user.starts_with("system:") && !is_automatic(author) && !is_manual(author))
        .then_some("program")
}

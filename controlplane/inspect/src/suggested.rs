//! The commands that messages suggest. Each names the kubeconfig and the context in use, however they
//! were chosen, so that it reaches the same cluster from another shell or after a switch of the context.
//!
//! The callers quote the arguments.

use std::fmt::Display;
use std::path::PathBuf;
use std::sync::OnceLock;

use crate::terminal::quoted;

/// A program, and its name for the flag that selects a context.
type Program = (&'static str, &'static str);

const KIJABI: Program = ("kijabi", "context");
const KUBECTL: Program = ("kubectl", "context");
const HELM: Program = ("helm", "kube-context");
/// How the commands begin with which Kijabi's agent and controllers end a message.
const RELAYED: [(Program, &str); 3] = [(KUBECTL, "annotate "), (KUBECTL, "-n "), (HELM, "-n ")];

/// A process speaks to one cluster.
static CLUSTER: OnceLock<Cluster> = OnceLock::new();

struct Cluster {
    /// The absolute paths of the kubeconfig's files.
    files: Vec<String>,
    context: String,
}

impl Cluster {
    fn command(&self, (program, context_flag): Program, arguments: &dyn Display) -> String {
        // After a space, a leading dash would begin another flag.
        let separator = if self.context.starts_with('-') { '=' } else { ' ' };
        let context = format!("--{context_flag}{separator}{}", quoted(&self.context));
        let files = quoted(&self.files.join(":"));
        if self.files.len() == 1 {
            format!("{program} {arguments} --kubeconfig {files} {context}")
        } else {
            // The flag takes only one file.
            format!("env KUBECONFIG={files} {program} {arguments} {context}")
        }
    }
}

/// Makes all commands that this process suggests act on a context of these files.
pub(crate) fn use_cluster(files: &[PathBuf], context: &str) {
    let files = files.iter().map(|it| it.display().to_string()).collect();
    CLUSTER.get_or_init(|| Cluster { files, context: context.to_owned() });
}

fn command(program: Program, arguments: &dyn Display) -> String {
    match CLUSTER.get() {
        Some(cluster) => cluster.command(program, arguments),
        None => format!("{} {arguments}", program.0),
    }
}

pub(crate) fn kijabi(arguments: impl Display) -> String {
    command(KIJABI, &arguments)
}

pub(crate) fn undo(arguments: impl Display) -> String {
    kijabi(format_args!("undo {arguments}"))
}

pub(crate) fn undo_action(id: &str) -> String {
    undo(format_args!("--action={}", quoted(id)))
}

pub(crate) fn why(arguments: impl Display) -> String {
    kijabi(format_args!("why {arguments}"))
}

pub(crate) fn kubectl(arguments: impl Display) -> String {
    command(KUBECTL, &arguments)
}

pub(crate) fn delete(arguments: impl Display) -> String {
    kubectl(format_args!("delete {arguments}"))
}

/// `arguments` name the object, and `patch` is quoted here.
pub(crate) fn patch(arguments: impl Display, patch: &str) -> String {
    kubectl(format_args!("patch {arguments} -p {}", quoted(patch)))
}

pub(crate) fn helm(arguments: impl Display) -> String {
    command(HELM, &arguments)
}

/// A message of the cluster, whose writer could not know the reader's kubeconfig for the command at
/// its end.
pub(crate) fn relayed(message: &str) -> String {
    let found = RELAYED.into_iter().find_map(|(program, start)| {
        let (text, rest) = message.rsplit_once(&format!(": {} {start}", program.0))?;
        Some(format!("{text}: {}", command(program, &format_args!("{start}{rest}"))))
    });
    found.unwrap_or_else(|| message.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_names_its_files_and_context_in_words_of_a_shell() {
        let command = |program, files: &[&str], context: &str| {
            let files = files.iter().map(|it| (*it).to_owned()).collect();
            Cluster { files, context: context.into() }.command(program, &"x")
        };
        assert_eq!(command(KIJABI, &["/a"], "me@b"), "kijabi x --kubeconfig /a --context me@b");
        assert_eq!(
            command(HELM, &["/a b"], "it's"),
            r"helm x --kubeconfig '/a b' --kube-context 'it'\''s'"
        );
        assert_eq!(
            command(KUBECTL, &["/a", "/$b"], "-c"),
            "env KUBECONFIG='/a:/$b' kubectl x --context=-c"
        );
    }

    #[test]
    fn no_other_module_spells_a_command() {
        let commands = [
            "kijabi undo",
            "kijabi why",
            "kijabi history",
            "kijabi trash",
            "kubectl delete",
            "kubectl patch",
            "kubectl scale",
            "kubectl rollout",
            "kubectl uncordon",
            "helm history",
            "helm rollback",
        ];
        let mut paths = vec![PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src")];
        while let Some(path) = paths.pop() {
            if path.is_dir() {
                paths.extend(path.read_dir().unwrap().map(|it| it.unwrap().path()));
            } else if !path.ends_with("suggested.rs") {
                let text = std::fs::read_to_string(&path).unwrap();
                for line in text.lines().filter(|it| !it.trim_start().starts_with("//")) {
                    let is_spelt = commands.iter().any(|it| line.contains(it));
                    assert!(!is_spelt, "{}: {line}", path.display());
                }
            }
        }
    }
}

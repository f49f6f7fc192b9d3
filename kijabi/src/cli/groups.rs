//! The groups of commands in `kijabi --help`. clap has headings for flags only.

use std::fmt::Write as _;

use clap::Command;

const GROUPS: [(&str, &[&str]); 8] = [
    ("Setup", &["demo", "init", "join", "reset", "up", "down", "token", "kubeconfig"]),
    (
        "Maintenance",
        &[
            "settings",
            "upgrade",
            "backup",
            "recover",
            "remove",
            "certs",
            "secrets-encrypt",
            "image",
        ],
    ),
    ("Troubleshooting", &["status", "why", "doctor", "trace", "console"]),
    ("History", &["history", "blame", "at", "undo", "trash"]),
    ("Store", &["store", "kv", "standby", "import", "export"]),
    ("Component", &["run", "apiserver", "scheduler", "controller-manager", "ingress", "agent"]),
    ("Testing", &["test-cluster", "envtest", "bench", "demo-image"]),
    ("Other", &["version", "completion", "man-pages", "container-image"]),
];

pub(super) fn with_grouped_help(root: Command) -> Command {
    let style = *root.get_styles().get_header();
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n\n");
    for (heading, names) in GROUPS {
        let commands = names.iter().filter_map(|name| {
            Some(Command::new(*name).about(root.find_subcommand(name)?.get_about()?.clone()))
        });
        let group = Command::new(heading).disable_help_subcommand(true).subcommands(commands);
        let list = group.help_template("{subcommands}").render_help();
        let _ = writeln!(template, "{style}{heading} commands:{style:#}\n{}", list.ansi());
    }
    let _ = writeln!(template, "{style}Options:{style:#}\n{{options}}\n");
    root.help_template(template + "`kijabi help COMMAND` describes a command and its flags.")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    #[test]
    fn each_command_is_in_one_group() {
        let root = crate::cli::Cli::command();
        let shown = root.get_subcommands().filter(|it| !it.is_hide_set());
        let mut shown: Vec<_> = shown.map(clap::Command::get_name).collect();
        let mut grouped = super::GROUPS.map(|(_, names)| names).concat();
        shown.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, shown);
    }
}

//! The tables of unsupported Kubernetes flags, which say whether each is warned about or rejected.

use anyhow::{bail, ensure};

/// One flag in a table.
#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) is_switch: bool,
    /// The value that matches Kijabi's fixed behaviour.
    own: Option<&'static str>,
    /// `warn: WHY` or `refuse: WHY`.
    heading: &'static str,
}

/// The rows for a subcommand; empty unless it is a Kubernetes component.
pub(crate) fn rows(command: &str) -> Vec<Row> {
    let (common, components) = (include_str!("common.txt"), include_str!("components.txt"));
    let tables = match command {
        "apiserver" => vec![common, include_str!("apiserver.txt")],
        "scheduler" => vec![common, components, include_str!("scheduler.txt")],
        "controller-manager" => vec![common, components, include_str!("controllers.txt")],
        _ => Vec::new(),
    };
    parse(tables)
}

/// The rows of tables: indented words below headings.
pub(crate) fn parse(tables: impl IntoIterator<Item = &'static str>) -> Vec<Row> {
    let (mut rows, mut heading) = (Vec::new(), "");
    for line in tables.into_iter().flat_map(str::lines) {
        if !line.starts_with(' ') {
            heading = line;
            continue;
        }
        for word in line.split_whitespace() {
            let (name, own) = word.split_once('=').map_or((word, None), |(a, b)| (a, Some(b)));
            let is_switch = name.ends_with('?');
            rows.push(Row { name: name.trim_end_matches('?'), is_switch, own, heading });
        }
    }
    rows
}

/// A boolean as Go reads it.
pub(crate) fn boolean(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("it must be true or false".into()),
    }
}

impl Row {
    /// Whether `value` asks for what Kijabi does; an error if it is not of the flag's type.
    pub(crate) fn is_met_by(&self, value: &str) -> anyhow::Result<bool> {
        let name = self.name;
        let wrong = |why| anyhow::anyhow!("invalid value {value:?} for --{name}: {why}");
        if self.is_switch {
            let value = boolean(value).map_err(wrong)?;
            return Ok(self.own.map(boolean) == Some(Ok(value)));
        }
        let Some(own) = self.own else { return Ok(value.is_empty()) };
        if own.parse::<u64>().is_ok() {
            ensure!(value.parse::<f64>().is_ok(), wrong("it must be a number".into()));
        } else if let Ok(own) = crate::cli::duration(own) {
            let value = if value == "0" { "0s" } else { value };
            return Ok(crate::cli::duration(value).map_err(wrong)? == own);
        }
        // Only the first of the preferred address types matters.
        let first = value.split(',').next().filter(|_| name == "kubelet-preferred-address-types");
        Ok(value.is_empty() || first.unwrap_or(value) == own)
    }

    /// The two parts of the heading.
    pub(crate) fn verdict(&self) -> (&'static str, &'static str) {
        self.heading.split_once(": ").unwrap_or_default()
    }

    /// The warning or error for an unsupported value.
    pub(crate) fn unmet(&self, value: &str) -> anyhow::Result<String> {
        let name = self.name;
        let (verdict, why) = self.verdict();
        ensure!(verdict == "warn", "--{name} is not supported: {why}");
        if (name, value) == ("audit-log-mode", "blocking-strict") {
            bail!(
                "--{name}={value} is not supported: a request continues if its audit event is not logged"
            );
        }
        Ok(format!("--{name}={value} has no effect: {why}"))
    }
}

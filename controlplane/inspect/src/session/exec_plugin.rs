//! Runs a kubeconfig's exec credential plugin as kubectl does.
//!
//! Its arguments, environment and output are secret, so errors name only the program.

use std::io::{ErrorKind, IsTerminal as _};
use std::process::Stdio;

use anyhow::{Context as _, anyhow, bail, ensure};
use kube::config::{ExecConfig, ExecInteractiveMode};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;

const OUTPUT_BYTES_MAX: u64 = 1 << 20;

/// Returns the ExecCredential's status. There is no timeout, because the login may be interactive.
pub(super) async fn run(exec: &ExecConfig) -> anyhow::Result<Value> {
    let program = exec.command.as_deref().context("the exec plug-in has no command")?;
    let mut child = command(program, exec)?.spawn().map_err(|error| {
        if error.kind() != ErrorKind::NotFound {
            return anyhow!("cannot run {program}: {error}");
        }
        let hint = exec.install_hint.as_ref().map(|hint| format!(": {}", hint.trim()));
        anyhow!("executable {program} not found{}", hint.unwrap_or_default())
    })?;
    let mut pipe = child.stdout.take().expect("it is piped").take(OUTPUT_BYTES_MAX);
    let mut output = Vec::new();
    pipe.read_to_end(&mut output).await?;
    ensure!(pipe.limit() > 0, "{program} printed {OUTPUT_BYTES_MAX} bytes or more");
    let status = child.wait().await?;
    match status.code() {
        Some(0) => {}
        Some(code) => bail!("executable {program} failed with exit code {code}"),
        None => bail!("executable {program} failed with {status}"),
    }
    let printed = serde_saphyr::from_slice::<Value>(&output).unwrap_or_default();
    ensure!(printed["status"].is_object(), "{program} printed no ExecCredential with a status");
    Ok(printed["status"].clone())
}

fn command(program: &str, exec: &ExecConfig) -> anyhow::Result<Command> {
    let has_terminal = std::io::stdin().is_terminal();
    let is_interactive = match exec.interactive_mode {
        Some(ExecInteractiveMode::Never) => false,
        Some(ExecInteractiveMode::Always) if !has_terminal => {
            bail!("{program} is interactive, but standard input is not a terminal")
        }
        _ => has_terminal,
    };
    let mut spec = json!({"interactive": is_interactive});
    if let Some(cluster) = &exec.cluster {
        spec["cluster"] = serde_json::to_value(cluster)?;
    }
    let info = json!({"apiVersion": exec.api_version, "kind": "ExecCredential", "spec": spec});
    let variables = exec.env.iter().flatten();
    let mut command = Command::new(program);
    command
        .args(exec.args.iter().flatten())
        .envs(variables.filter_map(|it| Some((it.get("name")?, it.get("value")?))))
        .env("KUBERNETES_EXEC_INFO", info.to_string())
        .stdin(if is_interactive { Stdio::inherit() } else { Stdio::null() })
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    Ok(command)
}

//! The flags of `init` and `join` that pass arguments to the node agent, the controllers and the scheduler.

use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use kijabi_agent::node::settings::Settings;
use kijabi_common::terminal::say;
use kijabi_common::{config_text, spelling};
use kijabi_lifecycle::machine::components::{Components, Controllers};
use serde_json::{Map, Value};

use super::kube;
use crate::process::component;

#[derive(Clone, Copy)]
enum Form {
    Text,
    Path,
    Number,
    Switch,
    List,
    /// `a=1,b=2`, with this character for `=`.
    Pairs(char),
}

/// The kubelet's flags that the agent has a field for.
const KUBELET: [(&str, &str, Form); 15] = [
    ("allowed-unsafe-sysctls", "allowedUnsafeSysctls", Form::List),
    ("container-log-max-files", "containerLogMaxFiles", Form::Number),
    ("container-log-max-size", "containerLogMaxSize", Form::Text),
    ("eviction-hard", "evictionHard", Form::Pairs('<')),
    ("eviction-pressure-transition-period", "evictionPressureTransitionPeriod", Form::Text),
    ("image-gc-high-threshold", "imageGCHighThresholdPercent", Form::Number),
    ("image-gc-low-threshold", "imageGCLowThresholdPercent", Form::Number),
    ("kube-reserved", "kubeReserved", Form::Pairs('=')),
    ("max-pods", "maxPods", Form::Number),
    ("minimum-image-ttl-duration", "imageMinimumGCAge", Form::Text),
    ("pod-manifest-path", "staticPodPath", Form::Path),
    ("pod-max-pids", "podPidsLimit", Form::Number),
    ("resolv-conf", "resolvConf", Form::Path),
    ("seccomp-default", "seccompDefault", Form::Switch),
    ("system-reserved", "systemReserved", Form::Pairs('=')),
];

#[derive(clap::Args, Clone, Debug)]
pub(crate) struct ComponentFlags {
    /// A flag of the kubelet, such as max-pods=250, container-log-max-size=50Mi or config=FILE; may be repeated.
    #[arg(long, value_name = "NAME=VALUE")]
    pub(crate) kubelet_arg: Vec<String>,
    /// A flag of kube-controller-manager, such as node-cidr-mask-size=22; may be repeated. Machines that
    /// join take over those of `init`.
    #[arg(long, alias = "kube-controller-manager-arg", value_name = "NAME=VALUE")]
    pub(crate) controller_manager_arg: Vec<String>,
    /// A flag of kube-scheduler, such as config=FILE; may be repeated.
    #[arg(long, alias = "kube-scheduler-arg", value_name = "NAME=VALUE")]
    pub(crate) scheduler_arg: Vec<String>,
    /// The resolver file for pods and the cluster DNS, instead of /etc/resolv.conf.
    #[arg(long, value_name = "FILE")]
    resolv_conf: Option<String>,
    /// Also masquerade pods with global IPv6 addresses. Machines that join take it over from `init`.
    #[arg(long, alias = "flannel-ipv6-masq")]
    ipv6_masquerade: bool,
    /// What a migration has kept, and after [`Self::resolve`] what the flags say, too.
    #[arg(skip)]
    pub(crate) settings: Components,
    /// Likewise, the text of the KubeSchedulerConfiguration.
    #[arg(skip)]
    pub(crate) scheduler_config: Option<String>,
}

fn split(argument: &str) -> (&str, &str) {
    let argument = argument.trim_start_matches('-');
    argument.split_once('=').unwrap_or((argument, "true"))
}

impl ComponentFlags {
    /// Validates the flags and applies them to `settings`.
    pub(crate) fn resolve(&mut self) -> anyhow::Result<()> {
        let given = self.kubelet_fields().context("--kubelet-arg")?;
        let kubelet = &mut self.settings.kubelet;
        kubelet.extend(given);
        for field in Settings::check(kubelet)
            .map_err(anyhow::Error::msg)
            .context("the kubelet's settings")?
        {
            say(format_args!(
                "[WARNING] the kubelet's {field} has no effect{}",
                Settings::hint(&field)
            ));
        }
        if let Some(file) =
            kubelet.get("resolvConf").and_then(Value::as_str).filter(|it| !it.is_empty())
        {
            config_text::read(file)
                .with_context(|| format!("--resolv-conf: cannot read {file}"))?;
        }
        self.settings.ipv6_masquerade |= self.ipv6_masquerade;
        for (command, arguments) in [
            ("controller-manager", self.controller_manager_arg.clone()),
            ("scheduler", self.scheduler_arg.clone()),
        ] {
            for (flag, value) in arguments.iter().map(|it| split(it)) {
                for warning in self
                    .set(command, flag, value)
                    .with_context(|| format!("--{command}-arg {flag}"))?
                {
                    say(format_args!("[WARNING] {warning}"));
                }
            }
        }
        Ok(())
    }

    /// The fields that the user has set. As in the kubelet, flags win over the file.
    pub(crate) fn kubelet_fields(&self) -> anyhow::Result<Map<String, Value>> {
        let given = self
            .kubelet_arg
            .iter()
            .map(|it| split(it))
            .chain(self.resolv_conf.as_deref().map(|it| ("resolv-conf", it)));
        let (mut of_file, mut of_flags) = (Map::new(), Map::new());
        for (flag, value) in given {
            if flag == "config" {
                of_file = kubelet_file(Path::new(value))?;
            } else if set_kubelet_flag(&mut of_flags, flag, value)
                .with_context(|| flag.to_owned())?
                .is_none()
            {
                let known = KUBELET.map(|it| it.0);
                bail!(
                    "{flag} cannot be set{}; these can: config, {}",
                    kubelet_hint(flag),
                    known.join(", ")
                );
            }
        }
        of_file.extend(of_flags);
        Ok(of_file)
    }

    /// Applies a `controller-manager` or `scheduler` flag. Returns warnings if it has no effect.
    pub(crate) fn set(
        &mut self,
        command: &str,
        flag: &str,
        value: &str,
    ) -> anyhow::Result<Vec<String>> {
        match (command, flag, value) {
            ("controller-manager", ..) if Controllers::FLAGS.contains(&flag) => {
                self.settings.controllers.set(flag, value)?;
            }
            ("controller-manager", "node-monitor-grace-period", _) => {
                bail!("give --{flag} to `kijabi init`")
            }
            ("scheduler", "config", _) => {
                component::scheduler_config(Some(Path::new(value)))?;
                self.scheduler_config = Some(config_text::read(value)?);
            }
            (_, "bind-address", "0.0.0.0" | "::")
            | (_, "use-service-account-credentials", "true") => {}
            (_, "bind-address" | "secure-port" | "v" | "cluster-signing-duration", _) => {
                return Ok(vec![format!("--{flag} has no effect: it is fixed on a machine")]);
            }
            _ => return kube::judge(command, flag, value, &Controllers::FLAGS),
        }
        Ok(Vec::new())
    }
}

/// What to append to a message about a flag of the kubelet that may be misspelt.
pub(crate) fn kubelet_hint(flag: &str) -> String {
    spelling::hint(flag, KUBELET.map(|it| it.0))
}

/// The fields of a KubeletConfiguration file.
pub(crate) fn kubelet_file(path: &Path) -> anyhow::Result<Map<String, Value>> {
    let text =
        config_text::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let options = serde_saphyr::options! { duplicate_keys: serde_saphyr::options::DuplicateKeyPolicy::LastWins };
    let mut fields = serde_saphyr::from_str_with_options::<Option<Map<_, _>>>(&text, options)
        .map(Option::unwrap_or_default)
        .with_context(|| format!("in {}", path.display()))?;
    ensure!(
        fields.remove("kind").is_none_or(|it| it == "KubeletConfiguration"),
        "{} is not a KubeletConfiguration",
        path.display()
    );
    fields.retain(|name, value| name != "apiVersion" && !value.is_null());
    Ok(fields)
}

/// Returns the flag's field; `None` if the agent has none. Repeated lists and pairs add up.
pub(crate) fn set_kubelet_flag(
    fields: &mut Map<String, Value>,
    flag: &str,
    value: &str,
) -> anyhow::Result<Option<&'static str>> {
    let Some(&(_, field, form)) = KUBELET.iter().find(|it| it.0 == flag) else { return Ok(None) };
    let parts = value.split(',').map(str::trim).filter(|it| !it.is_empty());
    let before = fields.get(field).cloned().unwrap_or_default();
    let value = match form {
        Form::Path if !value.is_empty() => std::path::absolute(value)?.to_string_lossy().into(),
        Form::Text | Form::Path => value.into(),
        Form::Number => value.parse::<i64>().context("it must be a number")?.into(),
        Form::Switch => kube::boolean(value).map_err(anyhow::Error::msg)?.into(),
        Form::List => {
            before.as_array().into_iter().flatten().cloned().chain(parts.map(Value::from)).collect()
        }
        Form::Pairs(sign) => {
            let mut all = before.as_object().cloned().unwrap_or_default();
            for part in parts {
                let (name, amount) =
                    part.split_once(sign).with_context(|| format!("expected NAME{sign}AMOUNT"))?;
                all.insert(name.trim().to_owned(), amount.trim().into());
            }
            all.into()
        }
    };
    fields.insert(field.to_owned(), value);
    Ok(Some(field))
}

//! The flags that configure the object history.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use kijabi_apiserver::history::HistoryConfig;
use kijabi_model::quantity::Quantity;

#[derive(Args, Debug)]
#[expect(clippy::struct_field_names, reason = "they are the flags' names")]
pub(super) struct HistoryFlags {
    /// Directory of the history of objects. A machine has one in its data directory; an API server
    /// alone keeps no history without this flag.
    #[arg(long)]
    history_dir: Option<PathBuf>,
    /// How long changes are kept, as 30d or 12h; 0 turns the history off.
    #[arg(long, default_value = "30d", value_parser = retention)]
    history_retention: Duration,
    /// Bytes of changes that are kept, as 512Mi; 0 turns the history off.
    #[arg(long, default_value = "512Mi", value_parser = bytes)]
    history_budget: u64,
}

impl HistoryFlags {
    /// `config` with these flags applied.
    pub(super) fn apply(&self, config: &HistoryConfig) -> HistoryConfig {
        HistoryConfig {
            directory: self.history_dir.clone().or_else(|| config.directory.clone()),
            retention: self.history_retention,
            budget_bytes: self.history_budget,
            asks_peers: config.asks_peers,
        }
    }
}

fn retention(text: &str) -> Result<Duration, String> {
    match text.strip_suffix('d').unwrap_or(text).parse::<u16>() {
        Ok(days) if days == 0 || text.ends_with('d') => {
            Ok(Duration::from_secs(u64::from(days) * 86_400))
        }
        _ => super::duration(text),
    }
}

fn bytes(text: &str) -> Result<u64, String> {
    let bytes = Quantity::parse(text).ok().and_then(|it| u64::try_from(it.units()).ok());
    bytes.ok_or_else(|| "it has to be a size, such as 512Mi or 2G".to_owned())
}

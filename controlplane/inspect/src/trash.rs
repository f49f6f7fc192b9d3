//! `kijabi trash`, and the trash API client that `undo` shares.

use anyhow::{Context as _, ensure};
use http::Method;
use jiff::{SignedDuration, Timestamp};
use kijabi_common::size::binary_size;
use kijabi_model::pod_resources::amount;
use serde::{Deserialize, Serialize};

use crate::resources::{CLAIMS, Catalog, VOLUMES};
use crate::session::{Session, code_of, with_query};
use crate::terminal::{self, Screen, Tone};
use crate::{cli, suggested, times};

pub(crate) const PATH: &str = "/history/trash";

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Item {
    id: String,
    pub(crate) resource: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) revision: i64,
    pub(crate) time: Timestamp,
    pub(crate) expires: Timestamp,
    pub(crate) bytes: i64,
    pub(crate) overwritten: bool,
    pub(crate) owners: Vec<String>,
    pub(crate) claim: String,
    pub(crate) node: String,
}

impl Item {
    pub(crate) fn path(&self) -> String {
        with_query(PATH, &[("namespace", &self.namespace), ("id", &self.id)])
    }

    /// The path of a volume's claim.
    pub(crate) fn claim_path(&self) -> String {
        with_query(PATH, &[("namespace", &self.namespace), ("id", &self.id), ("resource", VOLUMES)])
    }
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Contents {
    pub(crate) retention_seconds: i64,
    #[serde(default)]
    budget_bytes: i64,
    /// Oldest first within a resource.
    pub(crate) items: Vec<Item>,
}

impl Contents {
    /// Lists the items visible to the user. A server without the API counts as having it disabled.
    pub(crate) async fn fetch(
        session: &Session,
        selection: &[(&str, &str)],
    ) -> anyhow::Result<Self> {
        match session.read(&with_query(PATH, selection)).await {
            Err(error) if matches!(code_of(&error), Some(403 | 404)) => Ok(Self::default()),
            found => found,
        }
    }

    pub(crate) fn is_on(&self) -> bool {
        self.retention_seconds > 0
    }

    /// The newest version of a Secret from before the write at `revision`.
    pub(crate) fn secret_before(
        &self,
        namespace: &str,
        name: &str,
        revision: i64,
    ) -> Option<&Item> {
        let versions = self
            .items
            .iter()
            .filter(|it| it.resource == "secrets" && it.namespace == namespace && it.name == name);
        versions.filter(|it| it.revision < revision).max_by_key(|it| it.revision)
    }

    /// Explains why an item is not in the trash.
    pub(crate) fn absence(&self) -> &'static str {
        if self.is_on() {
            "expired, emptied or never kept in the trash"
        } else {
            "the trash is off"
        }
    }
}

/// The command that turns the trash on.
pub(crate) fn turn_on() -> String {
    suggested::kijabi("trash --keep 24h")
}

pub(crate) async fn run(args: cli::Trash) -> anyhow::Result<()> {
    let session = Session::open(&args.connection).await?;
    let namespace = if args.all_namespaces { "" } else { session.namespace.as_str() };
    let (mut resource, mut name) = (String::new(), String::new());
    if !args.words.is_empty() {
        let target = Catalog::discover(&session).await?.target(namespace, &args.words)?;
        resource = if target.is(CLAIMS) { VOLUMES.to_owned() } else { target.resource.id() };
        name = target.name;
    }
    let send = async |method: Method, query: &[(&str, &str)]| {
        let answer =
            session.send(method, &with_query(PATH, query), "application/json", Vec::new()).await;
        anyhow::Ok(serde_json::from_slice::<Contents>(&answer.context("cannot use the trash")?)?)
    };
    let selection = [("namespace", namespace), ("resource", &resource), ("name", &name)];
    let contents = if let Some(keep) = args.keep {
        ensure!(keep.subsec_nanos() == 0, "--keep takes whole seconds");
        if keep.is_zero() && !args.yes {
            session.confirm("Turn the cluster's trash off, and remove all in it for good?")?;
        }
        send(Method::PUT, &[("retentionSeconds", &keep.as_secs().to_string())]).await?
    } else if let Some(budget) = &args.budget {
        let bytes =
            amount(&budget.as_str().into()).context("--budget takes a size such as 64Mi")?.units();
        if !args.yes && bytes < send(Method::GET, &selection).await?.budget_bytes {
            session.confirm("Lower the budget, and remove the Secrets beyond it for good?")?;
        }
        send(Method::PUT, &[("budgetBytes", &bytes.to_string())]).await?
    } else if args.empty {
        if !args.yes {
            print(&args, &send(Method::GET, &selection).await?.items)?;
            session.confirm("Remove this for good?")?;
        }
        send(Method::DELETE, &selection).await?
    } else {
        send(Method::GET, &selection).await?
    };
    if args.display.is_json() {
        return terminal::print_json(&contents);
    }
    let count = contents.items.len();
    if args.empty {
        return terminal::print_line(&format!(
            "Items removed: {count}. A volume's node deletes its data within seconds, or when it is back."
        ));
    }
    print(&args, &contents.items)?;
    if !contents.is_on() {
        return terminal::print_line(&format!("The trash is off; to turn it on: {}", turn_on()));
    }
    if args.budget.is_some() {
        terminal::print_line(&format!("Secrets may take {}.", binary_size(contents.budget_bytes)))?;
    } else if count == 0 && args.keep.is_none() {
        terminal::print_line("Nothing here that you may see.")?;
    }
    let length = times::length(SignedDuration::from_secs(contents.retention_seconds));
    terminal::print_line(&format!("The trash keeps Secrets and local volumes for {length}."))
}

fn print(args: &cli::Trash, items: &[Item]) -> anyhow::Result<()> {
    let mut screen = Screen::new(&args.display);
    for item in items {
        let (object, how) = match item.overwritten {
            _ if item.resource == VOLUMES => (
                format!("pvc/{}", item.claim),
                format!("deleted; {} on node {}", item.name, item.node),
            ),
            true => (format!("secret/{}", item.name), "overwritten".to_owned()),
            false => (format!("secret/{}", item.name), "deleted".to_owned()),
        };
        screen
            .put(Tone::Faint, times::show(item.time))
            .put(Tone::Plain, format!("  {} ", item.namespace));
        let (size, end) = (binary_size(item.bytes), times::show(item.expires));
        screen
            .put(Tone::Bold, object)
            .line(Tone::Plain, format!(" {how}, {size}, kept until {end}"));
    }
    screen.flush()
}

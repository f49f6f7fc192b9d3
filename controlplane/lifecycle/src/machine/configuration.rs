//! Reads and writes all of a machine's settings, as laid out by the [`table`].
//!
//! The files always hold every effective setting, including the cluster's.
//! So startup needs no quorum, users can edit them, and the previous release can run with them.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use kijabi_common::config_text;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::components::{self, Components, SCHEDULER_FILE};
use super::layout::INHERITED_DIR;
use super::public;
use super::settings::{Cluster, ControlPlane, FILE, Settings};
use super::table::{self, Form, TABLE};
use super::values::{self, File, Values, items};

/// The total size of copied files, which must fit into one Secret and one store value.
const FILES_BYTES_MAX: usize = 256 << 10;

#[derive(Clone, Debug)]
pub struct Configuration {
    pub data: PathBuf,
    pub settings: Settings,
    pub components: Components,
    pub public_interfaces: Vec<String>,
    pub scheduler: Option<String>,
    /// Files that arguments name, and that [`Self::save`] has yet to write.
    pub copies: BTreeMap<PathBuf, String>,
}

fn names_file(flag: &str) -> bool {
    flag.ends_with("file") || (flag.ends_with("-config") && flag != "runtime-config")
}

/// Whether a copy would be useless without further files or a plugin.
fn needs_more(flag: &str, text: &str) -> bool {
    let words: &[&str] = match flag {
        "admission-control-config-file" => {
            &["path:", "\"path\"", "kubeConfigFile", "staticManifestsDir"]
        }
        "encryption-provider-config" => &["unix://"],
        _ => &["certificate-authority:", "client-key:", "tokenFile:"],
    };
    words.iter().any(|word| text.contains(word))
}

impl Configuration {
    pub fn new(data: &Path, settings: Settings) -> Self {
        Self {
            data: data.to_owned(),
            settings,
            components: Components::default(),
            public_interfaces: Vec::new(),
            scheduler: None,
            copies: BTreeMap::new(),
        }
    }

    pub fn load(data: &Path) -> anyhow::Result<Self> {
        let (data, settings) = Settings::of_machine(data)?;
        Self::with(&data, settings)
    }

    /// Reads the files other than `machine.yaml`.
    pub fn with(data: &Path, settings: Settings) -> anyhow::Result<Self> {
        Ok(Self {
            components: Components::load(data)?,
            public_interfaces: public::load(data)?,
            scheduler: config_text::read(data.join(SCHEDULER_FILE)).ok(),
            ..Self::new(data, settings)
        })
    }

    pub fn is_master(&self) -> bool {
        self.settings.control_plane.is_some()
    }

    /// The JSON tree that the table's pointers refer to.
    fn tree(&self) -> Value {
        let (own, mut machine) = (&self.settings, json!(self.settings));
        // The file leaves these out while they have their defaults.
        machine["network"] = json!(own.network);
        machine["cloud"] = json!(own.cloud);
        if let Some(plane) = &own.control_plane {
            machine["control-plane"]["ingress-ports"] = json!(plane.ingress_ports);
        }
        json!({
            FILE: machine,
            components::FILE: self.components,
            public::FILE: self.public_interfaces,
            SCHEDULER_FILE: self.scheduler.clone().map(|text| File::new(String::new(), text)),
        })
    }

    /// The tree of a control plane machine that was given no flag.
    pub fn defaults() -> Value {
        let mut settings =
            Settings::new(String::new(), Ipv4Addr::UNSPECIFIED.into(), Cluster::default());
        settings.control_plane = Some(ControlPlane::default());
        Self::new(Path::new(""), settings).tree()
    }

    /// The settings that do not have their defaults.
    pub fn values(&self) -> Values {
        let (tree, defaults) = (self.tree(), Self::defaults());
        let (mut all, mut room) = (Values::new(), FILES_BYTES_MAX);
        for row in TABLE.iter().filter(|it| self.is_master() || it.is_for_workers()) {
            let found =
                tree.pointer(row.place).filter(|it| Some(*it) != defaults.pointer(row.place));
            let Some(found) = found else { continue };
            let name = |entry: &str| format!("{}:{entry}", row.name);
            let words = items(found).iter().filter_map(Value::as_str);
            match row.form {
                Form::Single => all.extend([(row.name.to_owned(), found.clone())]),
                Form::Names => all.extend(words.map(|it| (name(it), true.into()))),
                Form::Map => {
                    let set = found.as_object().into_iter().flatten().filter(|it| !it.1.is_null());
                    all.extend(set.map(|(key, value)| (name(key), value.clone())));
                }
                Form::Arguments => {
                    for (flag, value) in values::arguments(words) {
                        if let Value::Array(list) = all.entry(name(&flag)).or_insert(json!([])) {
                            list.push(self.export(&flag, &value, &mut room));
                        }
                    }
                }
            }
        }
        all
    }

    fn read(&self, path: &Path) -> Option<String> {
        let on_disk = || path.is_file().then(|| config_text::read(path).ok())?;
        self.copies.get(path).cloned().or_else(on_disk)
    }

    fn export(&self, flag: &str, value: &str, room: &mut usize) -> Value {
        let portable = values::portable(value, &self.data);
        let Some(text) = names_file(flag).then(|| self.read(value.as_ref())).flatten() else {
            return portable.into();
        };
        let left =
            room.checked_sub(json!(text).to_string().len()).filter(|_| !needs_more(flag, &text));
        let mut file = File::new(portable, text);
        match left {
            Some(left) => *room = left,
            None => file.text = None,
        }
        json!(file)
    }

    /// The argument for this machine. A file is copied, unless it is at its path already.
    fn import(&mut self, flag: &str, number: usize, item: &Value) -> String {
        let (path, text) =
            File::of(item).map_or_else(|| (values::show(item), None), |it| (it.path, it.text));
        let mut path = values::local(&path, &self.data);
        if let Some(text) = text.filter(|it| self.read(&path).as_ref() != Some(it)) {
            let name = if number == 0 { flag.to_owned() } else { format!("{number}-{flag}") };
            path = self.data.join(INHERITED_DIR).join(name.replace('/', "-"));
            self.copies.insert(path.clone(), text);
        }
        format!("--{flag}={}", path.display())
    }

    /// Points these arguments at copies with the given contents. Not to be saved: the next start
    /// looks at the originals again.
    pub fn with_cached(mut self, cached: &Values) -> anyhow::Result<Self> {
        let mut edits = Values::new();
        for (name, value) in cached {
            let mut copies = Vec::new();
            let texts = items(value).iter().filter_map(|it| File::of(it)?.text);
            for (number, text) in texts.enumerate() {
                let file = format!("cached-{number}-{}", table::split(name).1);
                let path = self.data.join(INHERITED_DIR).join(file);
                copies.push(json!(path.display().to_string()));
                self.copies.insert(path, text);
            }
            edits.insert(name.clone(), copies.into());
        }
        if edits.is_empty() { Ok(self) } else { self.changed(&edits) }
    }

    /// The path and the text of the API server's own `--encryption-provider-config`.
    pub(crate) fn own_encryption(&self) -> anyhow::Result<Option<(PathBuf, String)>> {
        let all = values::arguments(self.settings.plane()?.apiserver_args.iter().map(|it| &**it));
        let flag = table::split(table::ENCRYPTION).1;
        let Some((_, path)) = all.into_iter().rfind(|it| it.0 == flag) else { return Ok(None) };
        let text = self.read(path.as_ref());
        let text = text.with_context(|| format!("--{flag}: cannot read {path}"))?;
        Ok(Some((path.into(), text)))
    }

    /// Applies the edits in memory.
    pub fn changed(mut self, edits: &Values) -> anyhow::Result<Self> {
        let (mut tree, defaults) = (self.tree(), Self::defaults());
        for (name, value) in edits {
            let (row, entry) = (table::find(name)?, table::split(name).1);
            ensure!(
                self.is_master() || row.is_for_workers(),
                "--{} is for machines of the control plane",
                row.name
            );
            let mut list = tree.pointer(row.place).map(items).unwrap_or_default().to_vec();
            let mut path: Vec<_> = row.place.split('/').skip(1).collect();
            let new = match row.form {
                Form::Single if value.is_null() => {
                    defaults.pointer(row.place).cloned().unwrap_or_default()
                }
                Form::Single => value.clone(),
                Form::Map => {
                    path.push(entry);
                    value.clone()
                }
                Form::Names => {
                    list.retain(|it| it != entry);
                    list.extend((!value.is_null()).then(|| json!(entry)));
                    list.into()
                }
                Form::Arguments => {
                    let others = values::arguments(list.iter().filter_map(Value::as_str));
                    let others = others
                        .iter()
                        .filter(|it| it.0 != entry)
                        .map(|it| format!("--{}={}", it.0, it.1));
                    let own = items(value).iter().enumerate();
                    others.chain(own.map(|(number, it)| self.import(entry, number, it))).collect()
                }
            };
            put(&mut tree, &path, new);
        }
        self.settings = Settings::deserialize(&tree[FILE])?;
        self.components = Components::deserialize(&tree[components::FILE])?;
        self.public_interfaces = Vec::deserialize(&tree[public::FILE])?;
        self.scheduler = File::of(&tree[SCHEDULER_FILE]).and_then(|it| it.text);
        Ok(self)
    }

    pub fn save_copies(&self) -> anyhow::Result<()> {
        for (path, text) in &self.copies {
            if config_text::read(path).is_ok_and(|it| it == *text) {
                continue;
            }
            let made = std::fs::create_dir_all(self.data.join(INHERITED_DIR));
            made.with_context(|| format!("cannot create {}", path.display()))?;
            kijabi_pki::write_private(path, text.as_bytes())?;
        }
        Ok(())
    }

    /// Writes the files that differ. `machine.yaml` is last, because it marks a machine as set up.
    pub fn save(&self) -> anyhow::Result<()> {
        let (data, old) = (&self.data, Self::with(&self.data, self.settings.clone())?);
        self.save_copies()?;
        let write =
            |name: &str, text: &str| kijabi_pki::write_private(&data.join(name), text.as_bytes());
        if old.components != self.components {
            write(components::FILE, &serde_saphyr::to_string(&self.components)?)?;
        }
        if old.public_interfaces != self.public_interfaces {
            write(public::FILE, &(self.public_interfaces.join("\n") + "\n"))?;
        }
        match &self.scheduler {
            same if *same == old.scheduler => {}
            Some(text) => write(SCHEDULER_FILE, text)?,
            None => std::fs::remove_file(data.join(SCHEDULER_FILE)).context(SCHEDULER_FILE)?,
        }
        if Settings::load(data)?.as_ref() != Some(&self.settings) {
            self.settings.save(data)?;
        }
        Ok(())
    }

    /// Prints what `--dry-run` would have written on a new machine.
    pub fn print_plan(self) -> anyhow::Result<()> {
        if self.components != Components::default() {
            let text = serde_saphyr::to_string(&self.components)?;
            kijabi_common::terminal::say(format_args!(
                "[dry-run] {} would be:\n{text}",
                components::FILE
            ));
        }
        self.settings.print_plan(&self.data)
    }
}

/// Sets a key below maps that need not exist yet; null removes it.
fn put(tree: &mut Value, path: &[&str], new: Value) {
    let Some((key, rest)) = path.split_first() else {
        *tree = new;
        return;
    };
    put(&mut tree[*key], rest, new);
    if let Value::Object(map) = tree {
        map.retain(|name, value| name != key || !value.is_null());
    }
}

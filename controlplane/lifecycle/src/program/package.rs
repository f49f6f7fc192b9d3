//! Rebuilds an installed Debian package, so that a rollback also corrects dpkg's database. apt keeps
//! no copy of a package that came from a file.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};

use super::install::link_or_copy;

/// Fields that only dpkg's database may have.
const OF_DATABASE: [&str; 3] = ["Status:", "Config-Version:", "Conffiles:"];

fn output(command: &mut Command) -> anyhow::Result<String> {
    let name = command.get_program().display().to_string();
    let done = command.env("LC_ALL", "C").output().with_context(|| format!("cannot run {name}"))?;
    ensure!(done.status.success(), "{name}: {}", String::from_utf8_lossy(&done.stderr).trim());
    Ok(String::from_utf8(done.stdout)?)
}

/// Collects the files and scripts of the package that owns `program` in `tree`.
pub(super) fn save(program: &Path, tree: &Path) -> anyhow::Result<()> {
    let query = |arguments: &[&str]| output(Command::new("dpkg-query").args(arguments));
    let owner = query(&["--search", &program.to_string_lossy()])?;
    let name =
        owner.lines().last().and_then(|it| it.split_once(": ")).context("dpkg names no package")?.0;
    for line in query(&["--listfiles", name])?.lines() {
        let Some(inside) = line.strip_prefix('/').filter(|it| *it != ".") else { continue };
        let (from, to) = (Path::new(line), tree.join(inside));
        // Small systems leave manual pages out.
        if from.is_dir() {
            fs::create_dir_all(&to)?;
        } else if from.is_symlink() {
            symlink(fs::read_link(from)?, &to)?;
        } else if from.exists() {
            link_or_copy(from, &to)?;
        }
    }
    let control = tree.join("DEBIAN");
    fs::create_dir_all(&control)?;
    fs::set_permissions(&control, Permissions::from_mode(0o755))?;
    for path in query(&["--control-path", name])?.lines().map(Path::new) {
        link_or_copy(path, &control.join(path.extension().unwrap_or_default()))?;
    }
    let (status, mut is_kept) = (query(&["--status", name])?, true);
    let fields = status.split_inclusive('\n').filter(|line| {
        if !line.starts_with(' ') {
            is_kept = !OF_DATABASE.iter().any(|field| line.starts_with(field));
        }
        is_kept
    });
    Ok(fs::write(control.join("control"), fields.collect::<String>())?)
}

pub(super) fn build(tree: &Path) -> anyhow::Result<PathBuf> {
    let package = tree.with_extension("deb");
    let mut command = Command::new("dpkg-deb");
    command.args(["-Znone", "--root-owner-group", "--build"]).arg(tree).arg(&package);
    // /tmp may be small.
    output(command.env("TMPDIR", tree.with_file_name(".")))?;
    Ok(package)
}

pub(super) fn install(package: &Path) -> anyhow::Result<()> {
    output(Command::new("dpkg").arg("--install").arg(package)).map(drop)
}

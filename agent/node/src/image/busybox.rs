//! The machine's busybox, as the content of demo and test images.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::File;
use crate::Error;
use crate::packages::Package;

/// Where the machine's busybox is.
pub fn find() -> Result<PathBuf, Error> {
    crate::command::find("busybox")
        .ok_or_else(|| Error::missing("busybox", Package::Busybox.hint()))
}

/// `bin/busybox` with the libraries that it needs, if it is not linked statically.
pub fn files() -> Result<Vec<File>, Error> {
    with_libraries(&find()?, "bin/busybox")
}

fn with_libraries(program: &Path, name: &str) -> Result<Vec<File>, Error> {
    // For a static program ldd fails, or names no file.
    let listed = std::process::Command::new("ldd").arg(program).output();
    let listed = listed.map(|it| String::from_utf8_lossy(&it.stdout).into_owned());
    let listed = listed.unwrap_or_default();
    let libraries = listed.lines().filter(|line| line.contains("(0x")).filter_map(|line| {
        let path = line.split_whitespace().find(|word| word.starts_with('/'))?;
        Some((Path::new(path), &path[1..]))
    });
    let (mut folders, mut files) = (BTreeSet::new(), Vec::new());
    for (source, name) in libraries.chain([(program, name)]) {
        folders.extend(name.match_indices('/').map(|(at, _)| &name[..at]));
        files.push(File::new(name, 0o755, std::fs::read(source).map_err(Error::file(source))?));
    }
    Ok(folders.into_iter().map(|folder| File::folder(folder, 0o755)).chain(files).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dynamic_program_brings_its_loader_and_libraries() {
        let files = with_libraries("/bin/sh".as_ref(), "bin/sh").unwrap();
        let has = |part: &str| files.iter().any(|file| file.path.contains(part));
        assert!(has("bin/sh") && has("/ld-") && has("/libc.so"));
        assert_eq!(files[0].path, "bin");
    }
}

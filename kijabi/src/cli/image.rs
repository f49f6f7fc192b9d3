//! Flags of `kijabi image`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::DataDir;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Import archives of `docker save`, `podman save` or other OCI tools into this node.
    Import {
        /// Archives, plain or compressed with gzip, zstd, bzip2, xz or lz4; `-` is standard input.
        #[arg(required = true)]
        files: Vec<PathBuf>,
        /// The repository for an OCI archive that names only a tag.
        #[arg(long)]
        base_name: Option<String>,
        #[command(flatten)]
        node: Node,
    },
    /// List the images on this node.
    #[command(visible_alias = "ls")]
    List(Node),
    /// Check a registries.yaml, and show what containerd is given from it.
    Registries {
        /// The file; the one that this node reads if not given.
        file: Option<PathBuf>,
        #[command(flatten)]
        data: DataDir,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Node {
    #[command(flatten)]
    pub(crate) data: DataDir,
    /// The socket of the node's runtime; found through --data-dir if not given.
    #[arg(long)]
    pub(crate) container_runtime_endpoint: Option<PathBuf>,
}

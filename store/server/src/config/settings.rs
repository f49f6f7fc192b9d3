//! The nested types of the configuration.
//!
//! TLS files are read when a listener starts and whenever they change, not when the flags are
//! parsed.

use std::path::PathBuf;
use std::time::Duration;

use kijabi_log_file::Rotation;
use kijabi_store_client::StoreFlags;

/// Further settings, for [`crate::Member::start_with`]. Begin with the default and set its fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Options {
    /// The domain whose SRV records name the initial members. Empty = none.
    pub discovery_srv: String,
    /// A suffix of the service's name in those records.
    pub discovery_srv_name: String,
    /// Whether old revisions are also compacted when the database nears its quota.
    pub compact_near_quota: bool,
    /// The store that this one follows as a standby (`--standby-*`). No endpoints = none.
    pub standby: StoreFlags,
}

/// The auto-compaction mode (`--auto-compaction-*`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Disabled.
    #[default]
    Off,
    /// Retains revisions for this long.
    Periodic(Duration),
    /// Retains this many revisions.
    Revision(i64),
}

/// gRPC keepalive of client connections (`--grpc-keepalive-*`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeepAlive {
    /// etcd's minimum interval between a client's pings.
    pub min_time: Duration,
    /// Idle time after which the server pings; zero = never.
    pub interval: Duration,
    /// Timeout of a ping; zero = never ping.
    pub timeout: Duration,
}

impl Default for KeepAlive {
    fn default() -> Self {
        Self {
            min_time: Duration::from_secs(5),
            interval: Duration::from_secs(2 * 3600),
            timeout: Duration::from_secs(20),
        }
    }
}

/// How listening sockets are bound (`--socket-reuse-*`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketOptions {
    /// `SO_REUSEPORT`: several processes may listen on the same port.
    pub reuse_port: bool,
    /// `SO_REUSEADDR`: a port may be bound while its last connections are closing.
    pub reuse_address: bool,
}

/// The TLS settings of one kind of listener.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The server's certificate chain.
    pub cert_file: Option<PathBuf>,
    /// Its private key.
    pub key_file: Option<PathBuf>,
    /// The certificate for outgoing connections, if not the server's.
    pub client_cert_file: Option<PathBuf>,
    /// Its private key.
    pub client_key_file: Option<PathBuf>,
    /// The CAs of client certificates. Setting it makes a client certificate mandatory.
    pub trusted_ca_file: Option<PathBuf>,
    /// Whether a client must have a certificate.
    pub client_cert_auth: bool,
    /// The certificate revocation list.
    pub crl_file: Option<PathBuf>,
    /// Allowed common names of client certificates.
    pub allowed_cns: Vec<String>,
    /// Allowed host names of client certificates.
    pub allowed_hostnames: Vec<String>,
    /// Generates a self-signed certificate if none is given.
    pub auto: bool,
    /// Skips checking a client certificate's SANs against its source address.
    pub skip_client_san_verification: bool,
}

impl TlsFiles {
    /// Whether there is neither a certificate nor auto-TLS.
    pub fn is_empty(&self) -> bool {
        self.cert_file.is_none() && self.key_file.is_none() && !self.auto
    }
}

/// A version of TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    /// TLS 1.2.
    V12,
    /// TLS 1.3.
    V13,
}

/// TLS versions and cipher suites, for both kinds of listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsLimits {
    /// The minimum version.
    pub min_version: TlsVersion,
    /// The maximum version; `None` = the newest supported.
    pub max_version: Option<TlsVersion>,
    /// Cipher suites by Go's names; empty = all secure ones.
    pub cipher_suites: Vec<String>,
    /// Validity of self-signed certificates, in years.
    pub self_signed_years: u32,
}

impl Default for TlsLimits {
    fn default() -> Self {
        Self {
            min_version: TlsVersion::V12,
            max_version: None,
            cipher_suites: Vec::new(),
            self_signed_years: 1,
        }
    }
}

/// Log level, format and outputs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSettings {
    /// The minimum level: `debug`, `info`, `warn`, `error`, `panic` or `fatal`.
    pub level: String,
    /// `json` (zap's format) or `console`.
    pub format: String,
    /// `default`, `stderr`, `stdout`, `systemd/journal` or paths of files.
    pub outputs: Vec<String>,
    /// Rotation of the single file output, if enabled.
    pub rotation: Option<Rotation>,
}

impl Default for LogSettings {
    fn default() -> Self {
        Self {
            level: "info".into(),
            format: "json".into(),
            outputs: vec!["default".into()],
            rotation: None,
        }
    }
}

/// A message to log once logging is set up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// Whether it is a warning rather than information.
    pub is_warning: bool,
    /// The message.
    pub message: String,
    /// Its structured fields.
    pub fields: Vec<(&'static str, String)>,
}

impl Notice {
    pub(super) fn warning(message: impl Into<String>) -> Self {
        Self { is_warning: true, message: message.into(), fields: Vec::new() }
    }

    pub(super) fn info(message: impl Into<String>) -> Self {
        Self { is_warning: false, message: message.into(), fields: Vec::new() }
    }

    pub(super) fn with(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.fields.push((name, value.into()));
        self
    }
}

//! The command lines of both proxies, with etcd's names and defaults.
//!
//! Owns: reading them, and Go's words for what cannot be read. Must not know: what a flag does. A
//! newcomer's trap: these commands take no settings from the environment, as in etcd, and a wrong
//! flag is exit code 1, not 2 as for a member.

use std::error::Error as _;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgAction, Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use kijabi_server::front;

#[derive(Debug, Parser)]
#[command(disable_help_subcommand = true, args_override_self = true)]
struct Cli {
    #[command(subcommand)]
    proxy: Proxy,
}

#[derive(Debug, Subcommand)]
enum Proxy {
    /// Pass TCP connections on to the members of a store.
    #[command(subcommand, arg_required_else_help = true)]
    Gateway(GatewayStart),
    /// Speak the store's API for its members, with a cache and shared watches.
    #[command(subcommand, arg_required_else_help = true)]
    GrpcProxy(GrpcProxyStart),
}

#[derive(Debug, Subcommand)]
enum GatewayStart {
    /// Start the gateway.
    Start(GatewayFlags),
}

#[derive(Debug, Subcommand)]
enum GrpcProxyStart {
    /// Start the gRPC proxy.
    Start(Box<GrpcProxyFlags>),
}

/// What is to run.
#[derive(Debug)]
pub(crate) enum Command {
    Gateway(GatewayFlags),
    GrpcProxy(Box<GrpcProxyFlags>),
}

/// Why nothing runs.
#[derive(Debug, PartialEq, Eq)]
pub enum Stop {
    /// Help was asked for: this is it.
    Help(String),
    /// The command line is wrong: what to say, with exit code 1.
    Wrong(String),
}

/// How members would be found by name.
// Differs from etcd: no SRV records are looked up; `--endpoints` names the members.
#[derive(Args, Clone, Debug)]
pub(crate) struct Lookup {
    /// Domain whose SRV records name the members. Refused: name them by --endpoints.
    #[arg(long, default_value = "", value_parser = undiscovered, hide_default_value = true)]
    #[allow(dead_code, reason = "looked at while it is read")]
    discovery_srv: String,
    /// Name of the service in those records. Refused likewise.
    #[arg(long, default_value = "", value_parser = undiscovered, hide_default_value = true)]
    #[allow(dead_code, reason = "looked at while it is read")]
    discovery_srv_name: String,
    /// Take records that are not verified. Without effect: none are looked up.
    #[arg(long)]
    insecure_discovery: bool,
}

/// Says that a flag was given which does nothing here.
fn warn_of(flag: &str, was_given: bool, why: &str) {
    if was_given {
        tracing::warn!("--{flag} has no effect: {why}");
    }
}

const NO_LOOKUP: &str = "members are not looked up";

impl GatewayFlags {
    /// Says which flags do nothing.
    pub(crate) fn warn(&self) {
        warn_of("insecure-discovery", self.lookup.insecure_discovery, NO_LOOKUP);
        warn_of("trusted-ca-file", self.trusted_ca_file.is_some(), NO_LOOKUP);
    }
}

impl GrpcProxyFlags {
    /// Says which flags do nothing.
    pub(crate) fn warn(&self) {
        warn_of("insecure-discovery", self.lookup.insecure_discovery, NO_LOOKUP);
        warn_of("enable-pprof", self.enable_pprof, "there are no Go profiles");
    }
}

/// `gateway start`.
#[derive(Args, Clone, Debug)]
pub(crate) struct GatewayFlags {
    /// Address to listen on.
    #[arg(long, default_value = "127.0.0.1:23790")]
    pub(crate) listen_addr: String,
    /// Members, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379")]
    pub(crate) endpoints: Vec<String>,
    /// Time after which a member that could not be reached is looked at again.
    #[arg(long, default_value = "1m0s", value_parser = front::duration)]
    pub(crate) retry_delay: Duration,
    /// CA of members found by their records. Without effect: none are looked up.
    #[arg(long)]
    trusted_ca_file: Option<PathBuf>,
    #[command(flatten)]
    lookup: Lookup,
}

/// `grpc-proxy start`.
#[derive(Args, Clone, Debug)]
pub(crate) struct GrpcProxyFlags {
    /// Address to listen on.
    #[arg(long, default_value = "127.0.0.1:23790")]
    pub(crate) listen_addr: String,
    /// URL of another listener for health and metrics.
    #[arg(long)]
    pub(crate) metrics_addr: Option<String>,
    /// Members, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379")]
    pub(crate) endpoints: Vec<String>,
    /// Interval for refreshing the list of members; 0 = never.
    #[arg(long, default_value = "0s", value_parser = front::duration)]
    pub(crate) endpoints_auto_sync_interval: Duration,
    #[command(flatten)]
    lookup: Lookup,
    /// Prefix added to every key of a client.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) namespace: String,
    /// Address by which clients find this proxy; nothing = clients are told of the members.
    #[arg(long, default_value = "127.0.0.1:23790")]
    pub(crate) advertise_client_url: String,
    /// Prefix under which proxies find each other.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) resolver_prefix: String,
    /// Seconds after which a proxy that is gone is forgotten.
    #[arg(long, default_value = "0", value_parser = whole::<i64>)]
    pub(crate) resolver_ttl: i64,
    /// Directory for generated certificates.
    #[arg(long, default_value = "default.proxy")]
    pub(crate) data_dir: PathBuf,
    #[command(flatten)]
    pub(crate) wire: WireFlags,
    #[command(flatten)]
    pub(crate) to_members: MemberTls,
    #[command(flatten)]
    pub(crate) to_clients: ClientTls,
    /// Never answer a read with an older state than the one before.
    #[arg(long)]
    pub(crate) experimental_serializable_ordering: bool,
    /// Prefix of leased keys. Refused: reads would be answered from what a proxy holds.
    // Differs from etcd: no keys are leased.
    #[arg(long, default_value = "", value_parser = unleased, hide_default_value = true)]
    #[allow(dead_code, reason = "looked at while it is read")]
    experimental_leasing_prefix: String,
    /// Log each call.
    #[arg(long)]
    pub(crate) experimental_enable_grpc_logging: bool,
    /// Log more.
    #[arg(long)]
    pub(crate) debug: bool,
    /// Without effect: there are no Go profiles.
    #[arg(long)]
    enable_pprof: bool,
}

/// Sizes, streams and pings.
#[derive(Args, Clone, Debug)]
pub(crate) struct WireFlags {
    /// Largest request passed on, in bytes.
    #[arg(long, default_value = "1572864", value_parser = whole::<usize>)]
    pub(crate) max_send_bytes: usize,
    /// Largest answer or event taken from a member, in bytes; calls that are only passed on have no
    /// limit.
    #[arg(long, default_value = "2147483647", value_parser = whole::<usize>)]
    pub(crate) max_recv_bytes: usize,
    /// Streams that a client may have open on a connection.
    #[arg(long, default_value = "4294967295", value_parser = whole::<u32>)]
    pub(crate) max_concurrent_streams: u32,
    /// Time between two pings of a client. Without effect: their number in a second is bounded.
    #[arg(long, default_value = "5s", value_parser = front::duration)]
    pub(crate) grpc_keepalive_min_time: Duration,
    /// Time of silence after which a client is pinged; 0 = never.
    #[arg(long, default_value = "2h0m0s", value_parser = front::duration)]
    pub(crate) grpc_keepalive_interval: Duration,
    /// Timeout of that ping.
    #[arg(long, default_value = "20s", value_parser = front::duration)]
    pub(crate) grpc_keepalive_timeout: Duration,
    /// Time of silence after which a member is pinged; 0 = never.
    #[arg(long, default_value = "0s", value_parser = front::duration)]
    pub(crate) dial_keepalive_time: Duration,
    /// Timeout of that ping.
    #[arg(long, default_value = "20s", value_parser = front::duration)]
    pub(crate) dial_keepalive_timeout: Duration,
    /// Ping members also without an open call.
    #[arg(long)]
    pub(crate) permit_without_stream: bool,
}

/// TLS between the proxy and the members.
#[derive(Args, Clone, Debug)]
pub(crate) struct MemberTls {
    /// Certificate to show to members, without a common name.
    #[arg(long)]
    pub(crate) cert: Option<PathBuf>,
    /// Its private key.
    #[arg(long)]
    pub(crate) key: Option<PathBuf>,
    /// CA of the members' certificates; none = the system's.
    #[arg(long)]
    pub(crate) cacert: Option<PathBuf>,
    /// Take any server for a member. For tests only.
    #[arg(long)]
    pub(crate) insecure_skip_tls_verify: bool,
}

/// TLS between clients and the proxy.
#[derive(Args, Clone, Debug)]
pub(crate) struct ClientTls {
    /// Certificate of the listener.
    #[arg(long)]
    pub(crate) cert_file: Option<PathBuf>,
    /// Its private key.
    #[arg(long)]
    pub(crate) key_file: Option<PathBuf>,
    /// CA of clients' certificates; clients must then have one.
    #[arg(long)]
    pub(crate) trusted_ca_file: Option<PathBuf>,
    /// Revocation list for client certificates.
    #[arg(long)]
    pub(crate) client_crl_file: Option<PathBuf>,
    /// Make a certificate if none is given.
    #[arg(long)]
    pub(crate) auto_tls: bool,
    /// Validity of that certificate, in years.
    #[arg(long, default_value = "1", value_parser = whole::<u32>)]
    pub(crate) self_signed_cert_validity: u32,
    /// Cipher suites of TLS 1.2 by Go's names (none = all that are thought safe).
    #[arg(long, value_delimiter = ',')]
    pub(crate) listen_cipher_suites: Vec<String>,
    /// Oldest version of TLS: TLS1.2 or TLS1.3.
    #[arg(long, default_value = "TLS1.2")]
    pub(crate) tls_min_version: String,
    /// Newest version of TLS (none = the newest there is).
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) tls_max_version: String,
}

fn undiscovered(text: &str) -> Result<String, String> {
    refuse(text, "members are not looked up; name them by --endpoints")
}

fn unleased(text: &str) -> Result<String, String> {
    refuse(text, "keys are not leased by proxies")
}

fn refuse(text: &str, why: &str) -> Result<String, String> {
    if text.is_empty() { Ok(String::new()) } else { Err(why.into()) }
}

/// A number, or Go's words for what is none.
fn whole<N: std::str::FromStr>(text: &str) -> Result<N, String> {
    text.parse().map_err(|_| format!("strconv.ParseInt: parsing \"{text}\": invalid syntax"))
}

/// `gateway` and `grpc-proxy`, for whoever describes the command line.
pub(crate) fn commands() -> Vec<clap::Command> {
    Cli::command().get_subcommands().cloned().collect()
}

/// Reads a command line that begins with the proxy's name.
pub(crate) fn parse(program: &str, arguments: &[OsString]) -> Result<Command, Stop> {
    let mut command = Cli::command().bin_name(program);
    command.build();
    let mut given = vec![OsString::from(program)];
    given.extend(plain(&command, &start_first(&command, arguments))?);
    let matches = command.try_get_matches_from_mut(given);
    let cli = matches.and_then(|mut matches| Cli::from_arg_matches_mut(&mut matches));
    match cli {
        Ok(Cli { proxy: Proxy::Gateway(GatewayStart::Start(flags)) }) => {
            Ok(Command::Gateway(flags))
        }
        Ok(Cli { proxy: Proxy::GrpcProxy(GrpcProxyStart::Start(flags)) }) => {
            Ok(Command::GrpcProxy(flags))
        }
        Err(error) => Err(stop(&error)),
    }
}

/// Moves `start` before the flags: etcd takes them on either side of it.
fn start_first(command: &clap::Command, arguments: &[OsString]) -> Vec<OsString> {
    let start = arguments
        .first()
        .and_then(|proxy| command.find_subcommand(proxy)?.find_subcommand("start"));
    let takes_value = |name: &str| {
        let mut flags = start.into_iter().flat_map(clap::Command::get_arguments);
        flags.any(|flag| flag.get_long() == Some(name) && flag.get_action().takes_values())
    };
    let (mut moved, mut at) = (arguments.to_vec(), 1);
    while let Some(name) = arguments.get(at).and_then(|word| word.to_str()?.strip_prefix("--")) {
        at += if takes_value(name) { 2 } else { 1 };
    }
    if arguments.get(at).is_some_and(|word| word == "start") {
        moved[1..=at].rotate_right(1);
    }
    moved
}

/// Go's forms that clap does not know: a switch with a value (`--debug=false`), and an empty text for
/// a flag that is not set (`--cacert=`).
fn plain(command: &clap::Command, arguments: &[OsString]) -> Result<Vec<OsString>, Stop> {
    let find = |name: &str| {
        let starts = command.get_subcommands().flat_map(clap::Command::get_subcommands);
        let mut flags = starts.flat_map(clap::Command::get_arguments);
        flags.find(|flag| flag.get_long() == Some(name))
    };
    let mut plain: Vec<OsString> = Vec::new();
    for argument in arguments {
        let split = argument.to_str().and_then(|text| text.strip_prefix("--")?.split_once('='));
        let Some((name, value, known)) =
            split.and_then(|(name, value)| Some((name, value, find(name)?)))
        else {
            plain.push(argument.clone());
            continue;
        };
        if !matches!(known.get_action(), ArgAction::SetTrue) {
            if !value.is_empty() || !known.get_default_values().is_empty() {
                plain.push(argument.clone());
            }
            continue;
        }
        let flag = OsString::from(format!("--{name}"));
        plain.retain(|earlier| *earlier != flag);
        match value {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => plain.push(flag),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => {}
            _ => {
                let why = format!("strconv.ParseBool: parsing \"{value}\": invalid syntax");
                return Err(wrong(&invalid(value, &format!("--{name}"), &why)));
            }
        }
    }
    Ok(plain)
}

fn wrong(text: &str) -> Stop {
    Stop::Wrong(format!("Error: {text}"))
}

fn invalid(value: &str, flag: &str, why: &str) -> String {
    format!("invalid argument \"{value}\" for \"{flag}\" flag: {why}")
}

/// The words of etcd's own command line.
fn stop(error: &clap::Error) -> Stop {
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.clone(),
        _ => String::new(),
    };
    let flag = context(ContextKind::InvalidArg);
    // The name of a known flag stands before that of its value.
    let flag = flag.split(' ').next().unwrap_or_default();
    let value = context(ContextKind::InvalidValue);
    match error.kind() {
        ErrorKind::DisplayHelp
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
        | ErrorKind::MissingSubcommand
        | ErrorKind::InvalidSubcommand => Stop::Help(error.to_string()),
        ErrorKind::UnknownArgument if flag.starts_with("--") => {
            wrong(&format!("unknown flag: {flag}"))
        }
        ErrorKind::UnknownArgument if flag.starts_with('-') => {
            let letter = flag.chars().nth(1).unwrap_or('-');
            wrong(&format!("unknown shorthand flag: '{letter}' in {flag}"))
        }
        ErrorKind::InvalidValue if value.is_empty() => {
            wrong(&format!("flag needs an argument: {flag}"))
        }
        ErrorKind::ValueValidation => {
            let why = error.source().map(ToString::to_string).unwrap_or_default();
            wrong(&invalid(&value, flag, &why))
        }
        _ => Stop::Wrong(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Command, Stop> {
        let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        parse("etcd", &arguments)
    }

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn flags_have_gos_forms() {
        let line = "grpc-proxy start --endpoints=a:1,b:2 --endpoints c:3 --debug=false \
                    --permit-without-stream --dial-keepalive-time 1m30s --resolver-ttl=7";
        let Ok(Command::GrpcProxy(flags)) = read(line) else { panic!("not taken") };
        assert_eq!(flags.endpoints, ["a:1", "b:2", "c:3"]);
        assert!(!flags.debug && flags.wire.permit_without_stream);
        assert_eq!(flags.wire.dial_keepalive_time, Duration::from_secs(90));
        assert_eq!(flags.resolver_ttl, 7);
        let Ok(Command::Gateway(flags)) = read("gateway start --retry-delay=1s --retry-delay=2s")
        else {
            panic!("not taken")
        };
        assert_eq!(flags.retry_delay, Duration::from_secs(2));
    }

    #[test]
    fn flags_may_stand_before_start() {
        let line = "gateway --endpoints=a:1 --listen-addr b:2 start --retry-delay=2s";
        let Ok(Command::Gateway(flags)) = read(line) else { panic!("not taken") };
        assert_eq!((flags.endpoints, &*flags.listen_addr), (vec!["a:1".to_owned()], "b:2"));
        assert_eq!(flags.retry_delay, Duration::from_secs(2));
        let line = "grpc-proxy --debug --namespace start start";
        let Ok(Command::GrpcProxy(flags)) = read(line) else { panic!("not taken") };
        assert!(flags.debug && flags.namespace == "start");
        let unknown = read("gateway --nope=1 start").unwrap_err();
        assert_eq!(unknown, Stop::Wrong("Error: unknown flag: --nope".into()));
    }

    #[test]
    fn wrong_flags_get_etcds_words() {
        for (line, expected) in [
            ("gateway start --nope", "Error: unknown flag: --nope"),
            ("gateway start -x", "Error: unknown shorthand flag: 'x' in -x"),
            ("gateway start --retry-delay", "Error: flag needs an argument: --retry-delay"),
            (
                "gateway start --retry-delay x",
                "Error: invalid argument \"x\" for \"--retry-delay\" flag: time: invalid duration \"x\"",
            ),
            (
                "gateway start --insecure-discovery=7",
                "Error: invalid argument \"7\" for \"--insecure-discovery\" flag: \
                 strconv.ParseBool: parsing \"7\": invalid syntax",
            ),
            (
                "grpc-proxy start --discovery-srv=example.com",
                "Error: invalid argument \"example.com\" for \"--discovery-srv\" flag: members are \
                 not looked up; name them by --endpoints",
            ),
        ] {
            let Err(stop) = read(line) else { panic!("{line} was taken") };
            assert_eq!(stop, Stop::Wrong(expected.into()));
        }
        for line in ["gateway", "grpc-proxy nope", "gateway start --help"] {
            assert!(
                matches!(read(line), Err(Stop::Help(text)) if text.contains("Usage")),
                "{line}"
            );
        }
    }
}

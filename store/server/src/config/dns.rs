//! The DNS lookups that the C library lacks: SRV records, and all names of an address.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use hickory_resolver::config::{ResolverConfig, ResolverOpts};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsHandle as _, NetError};
use hickory_resolver::proto::op::{DnsRequestOptions, Query};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use hickory_resolver::system_conf::parse_resolv_conf;
use hickory_resolver::{Hosts, NameServerPool, PoolContext, TlsConfig};

const SERVER_TIMEOUT: Duration = Duration::from_secs(2);
/// As in the C library.
const SERVERS_MAX: usize = 3;

/// The names of `address`, from `/etc/hosts` or else from its PTR records, as Go finds them. A pod
/// behind two Services has two.
pub(crate) async fn reverse_lookup(address: IpAddr) -> Vec<String> {
    let query = Query::query(address.into(), RecordType::PTR);
    let records = match Hosts::from_system().unwrap_or_default().lookup_static_host(&query) {
        Some(listed) => listed.answers().to_vec(),
        None => ask(query).await.unwrap_or_default(),
    };
    let names = records.iter().filter_map(|record| match &record.data {
        RData::PTR(name) => Some(name.0.to_ascii()),
        _ => None,
    });
    names.collect()
}

/// The hosts and ports in the SRV records of `name`, or else of that name in a search domain.
pub(super) async fn lookup_srv(name: &str) -> Result<Vec<(String, u16)>, NetError> {
    let name = Name::from_ascii(name)?;
    let domains = if name.is_fqdn() { Vec::new() } else { system_config()?.search };
    let mut result = Ok(Vec::new());
    for domain in [Name::root()].iter().chain(&domains) {
        let query = Query::query(name.clone().append_domain(domain)?, RecordType::SRV);
        let target = |record: Record| match record.data {
            RData::SRV(it) if !it.target.is_root() => {
                Some((it.target.to_ascii().trim_end_matches('.').to_owned(), it.port))
            }
            _ => None,
        };
        match ask(query).await.map(|all| all.into_iter().filter_map(target).collect::<Vec<_>>()) {
            Ok(targets) if targets.is_empty() => {}
            Ok(targets) => return Ok(targets),
            Err(error) => result = Err(error),
        }
    }
    result
}

/// Asks the name servers in their order, as Go does. hickory's `Resolver` races them, gives up when
/// one refuses, and calls every loopback address `localhost` without asking.
async fn ask(query: Query) -> Result<Vec<Record>, NetError> {
    let mut options = ResolverOpts::default();
    options.timeout = SERVER_TIMEOUT;
    let context = Arc::new(PoolContext::new(options, TlsConfig::new()?));
    let runtime = TokioRuntimeProvider::default();
    for server in system_config()?.name_servers.into_iter().take(SERVERS_MAX) {
        let pool = NameServerPool::from_config([server], context.clone(), runtime.clone());
        match pool.lookup(query.clone(), DnsRequestOptions::default()).next().await {
            Some(Ok(response)) => return Ok(response.into_message().answers),
            Some(Err(error)) if error.is_no_records_found() => return Ok(Vec::new()),
            _ => {}
        }
    }
    Err(format!("no name server answers for {}", query.name()).into())
}

fn system_config() -> Result<ResolverConfig, NetError> {
    parse(&std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default())
}

/// hickory refuses a file without name servers, for which Go and the C library ask localhost.
fn parse(resolv_conf: &str) -> Result<ResolverConfig, NetError> {
    let local = format!("{resolv_conf}\nnameserver 127.0.0.1\nnameserver ::1\n");
    Ok(parse_resolv_conf(resolv_conf).or_else(|_| parse_resolv_conf(local))?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolv_conf_has_the_defaults_of_go() {
        let domains = |text| parse(text).unwrap().search.into_iter().map(|it| it.to_ascii());
        assert!(domains("search a b\ndomain c\n").eq(["c"]));
        assert!(domains("domain c\nsearch a b\n").eq(["a", "b"]));
        let servers =
            |text| parse(text).unwrap().name_servers.into_iter().map(|it| it.ip.to_string());
        assert!(servers("domain c").eq(["127.0.0.1", "::1"]));
        assert!(servers("nameserver 192.0.2.1").eq(["192.0.2.1"]));
    }
}

//! Keeps the cluster's own ports off a machine's public interfaces.
//!
//! A listener at one address would not do: Linux takes packets for any of its addresses on any
//! interface, and the ports are also needed at loopback, the tunnel and the floating address.

use crate::managed_table::ManagedTable;
use crate::nft;
use crate::options::{CLUSTER_PORTS, VXLAN_PORT};
use crate::{Error, Names};

/// The tables that drop those packets. They outlive the process.
#[derive(Debug)]
pub struct PrivatePorts {
    tables: Vec<ManagedTable>,
    ports: String,
}

impl PrivatePorts {
    /// For the default ports and these.
    pub fn new(names: &Names, own: impl IntoIterator<Item = u16>) -> Self {
        let ports: std::collections::BTreeSet<_> = CLUSTER_PORTS.into_iter().chain(own).collect();
        Self {
            tables: nft::families()
                .map(|it| ManagedTable::new(it, &table_name(names), "input"))
                .collect(),
            ports: ports.iter().map(u16::to_string).collect::<Vec<_>>().join(", "),
        }
    }

    /// Closes the ports on exactly these interfaces, of which there is one at least.
    pub async fn close_on(&mut self, interfaces: &[String]) -> Result<(), Error> {
        for name in interfaces {
            check_name(name)?;
        }
        let (from, ports) =
            (format!("iifname {{ \"{}\" }}", interfaces.join("\", \"")), &self.ports);
        let chain = format!(
            "chain input {{\n\
               type filter hook input priority -10; policy accept;\n\
               {from} tcp dport {{ {ports} }} drop\n\
               {from} udp dport {{ {ports} }} drop\n\
               {from} udp dport {VXLAN_PORT} drop\n\
             }}\n"
        );
        for table in &mut self.tables {
            table.ensure(chain.clone()).await?;
        }
        Ok(())
    }
}

/// An error unless this can be the name of a public interface.
pub fn check_name(name: &str) -> Result<(), Error> {
    let is_plain = name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_.".contains(&it));
    let is_valid = is_plain && (1..16).contains(&name.len()) && name != "lo";
    is_valid
        .then_some(())
        .ok_or_else(|| Error::Config(format!("{name:?} is no name of a public interface")))
}

fn table_name(names: &Names) -> String {
    format!("{}-private", names.nft_table())
}

/// Opens the ports again.
pub async fn remove(names: &Names) -> Result<(), Error> {
    nft::remove_tables(&table_name(names)).await
}

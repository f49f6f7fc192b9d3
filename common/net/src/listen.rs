//! Listeners for both IP families.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket};

const BACKLOG: u32 = 1_024;

/// Listens at `address`. `[::]` takes IPv4 too, whatever `net.ipv6.bindv6only` says; such a client's
/// address is an IPv4-mapped one.
pub async fn tcp(address: SocketAddr) -> io::Result<TcpListener> {
    if address.ip() != IpAddr::V6(Ipv6Addr::UNSPECIFIED) {
        return TcpListener::bind(address).await;
    }
    let socket = TcpSocket::new_v6()?;
    SockRef::from(&socket).set_only_v6(false)?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// `0.0.0.0` becomes `[::]` if IPv6 is in use. Any other address stays.
pub fn widened(address: SocketAddr, uses_ipv6: bool) -> SocketAddr {
    if uses_ipv6 && address.ip().is_unspecified() {
        (Ipv6Addr::UNSPECIFIED, address.port()).into()
    } else {
        address
    }
}

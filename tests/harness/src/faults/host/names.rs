//! A name server for one member, which answers slowly or wrongly when it is told to.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, OpCode, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{RData, Record, RecordType};
use kijabi_faults::schedule::Names;
use tokio::net::UdpSocket;

use crate::faults::proxy::Links;

/// The host in a member's peer URL.
pub(in crate::faults) fn name(member: usize) -> String {
    format!("m{member}.test")
}

/// Serves the lookups of `asker`, and returns where. A resolver only asks at port 53, so the address
/// is made of `reserved`, a port that no other test has.
pub(in crate::faults) async fn serve(
    asker: usize,
    reserved: u16,
    links: &Arc<Links>,
) -> io::Result<Ipv4Addr> {
    let [high, low] = reserved.to_be_bytes();
    let address = Ipv4Addr::new(127, high, low, 53);
    let socket = Arc::new(UdpSocket::bind((address, 53)).await?);
    let network = Arc::clone(links);
    links.spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            let Some(answer) = answer(&buffer[..length], asker, &network) else { continue };
            let (socket, names) = (Arc::clone(&socket), network.names(asker));
            network.spawn(async move {
                if let Names::Slow(ms) = names {
                    tokio::time::sleep(Duration::from_millis(ms)).await;
                }
                // The member may have been killed meanwhile.
                let _ = socket.send_to(&answer, from).await;
            });
        }
    });
    Ok(address)
}

fn answer(request: &[u8], asker: usize, links: &Links) -> Option<Vec<u8>> {
    let mut request = Message::from_vec(request).ok()?;
    let query = request.queries.pop()?;
    let asked = query.name().to_ascii();
    let named = (0..links.size()).find(|member| name(*member) == asked.trim_end_matches('.'));
    let found = match links.names(asker) {
        Names::Sound | Names::Slow(_) => named,
        Names::Wrong => named.map(|member| (member + 1) % links.size()),
        Names::Missing => None,
    };
    let mut response = Message::response(request.metadata.id, OpCode::Query);
    response.metadata.authoritative = true;
    match found {
        None => response.metadata.response_code = ResponseCode::NXDomain,
        Some(member) if query.query_type() == RecordType::A => {
            let address = RData::A(A(links.address(asker, member)));
            response.add_answer(Record::from_rdata(query.name().clone(), 0, address));
        }
        Some(_) => {}
    }
    response.add_query(query);
    response.to_vec().ok()
}

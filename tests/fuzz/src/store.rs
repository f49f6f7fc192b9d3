//! Seeds for the store's parsers. Their targets are in `kijabi_server::fuzz`, beside the private code.

use kijabi_proto::peer as pb;
use prost::Message as _;

pub(crate) fn frame_seeds() -> Vec<Vec<u8>> {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
    };
    // POST, http, `/`, and the authority that clients send on a unix socket.
    let headers = b"\x83\x86\x84\x41\x0b/tmp/a.sock";
    let conversations = [
        [frame(1, 4, 1, headers), frame(0, 1, 1, &[0; 5])],
        [frame(1, 0, 1, &headers[..6]), frame(9, 4, 1, &headers[6..])],
        [frame(6, 0, 0, &[7; 8]), frame(3, 0, 1, &[0, 0, 0, 8])],
    ];
    let whole = |frames: &[Vec<u8>; 2]| [PREFACE, &frame(4, 0, 0, &[]), &frames.concat()].concat();
    conversations.iter().map(whole).collect()
}

pub(crate) fn gateway_seeds() -> Vec<Vec<u8>> {
    crate::lines(
        r#"
        kv/put {"key":"YQ==","value":"Yg","lease":"7","prev_kv":true}
        kv/range {"key":"YQ==","rangeEnd":null,"limit":1e2,"sort_order":"DESCEND"}
        kv/txn {"compare":[{"key":"YQ==","version":0}],"success":[{"request_txn":{"failure":[]}}]}
        watch {"create_request":{"key":"YQ==","filters":["NOPUT",1]}} {"progress_request":{}}
        auth/authenticate {"name":"r\u00e9\ud83d\ude00","password":"a\n\"b"}
        "#,
    )
}

pub(crate) fn peer_seeds() -> Vec<Vec<u8>> {
    let vote = |committed| Some(pb::Vote { term: 5, member_id: 1, committed });
    let id = pb::LogId { term: 4, index: 9 };
    let entry =
        |index, kind, data: &'static [u8]| pb::Entry { term: 5, index, kind, data: data.into() };
    let membership = b"\x02\x01\x01\x01\x01\x01\x01m\x01\x01u\x00";
    let entries = vec![entry(10, 0, b""), entry(11, 1, b"\x0a\x00"), entry(12, 2, membership)];
    let conflict = Some(pb::append_response::Result::Conflict(id));
    vec![
        pb::AppendRequest {
            vote: vote(true),
            previous: Some(id),
            committed: Some(id),
            entries,
            silent: false,
        }
        .encode_to_vec(),
        pb::AppendResponse { result: conflict, samples: vec![id] }.encode_to_vec(),
        pb::VoteRequest { vote: vote(false), last: Some(id), leadership_transfer: true }
            .encode_to_vec(),
        pb::TransferLeaderRequest { from: vote(true), to: 2, last: Some(id) }.encode_to_vec(),
    ]
}

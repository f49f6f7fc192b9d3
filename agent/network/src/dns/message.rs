//! Validates DNS requests, and encodes replies within their size limits.

use hickory_proto::ProtoError;
use hickory_proto::op::{
    Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode, emit_message_parts,
};
use hickory_proto::rr::{Name, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinEncodable, BinEncoder};

use super::decode::decode;

/// The largest UDP response that common networks do not fragment.
const UDP_BYTES: u16 = 1_232;

/// A client's query.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) query: Query,
    metadata: Metadata,
    edns: Option<Edns>,
}

/// Parses an absolute name, with or without its trailing dot.
pub(super) fn parse_name(text: &str) -> Option<Name> {
    let text = text.strip_suffix('.').unwrap_or(text);
    Name::from_labels(text.split('.').filter(|_| !text.is_empty()).map(str::as_bytes)).ok()
}

/// A response without records.
pub(super) fn response(code: ResponseCode) -> Message {
    Message::error_msg(0, OpCode::Query, code)
}

/// Whether the server could not or would not answer, so that another one should be tried.
pub(super) fn is_failure(response: &Message) -> bool {
    !matches!(response.response_code, ResponseCode::NoError | ResponseCode::NXDomain)
}

// === impl Request ===

impl Request {
    /// A query of this server's own.
    pub(super) fn new(name: Name, kind: RecordType) -> Self {
        let mut metadata = Metadata::new(0, MessageType::Query, OpCode::Query);
        metadata.recursion_desired = true;
        Self { query: Query::query(name, kind), metadata, edns: Some(Edns::new()) }
    }

    /// Decodes a query. The error is the reply to send, if any: responses get none, or two servers
    /// could keep each other busy.
    pub(super) fn read(bytes: &[u8]) -> Result<Self, Option<Vec<u8>>> {
        let header =
            Header::from_bytes(bytes).ok().filter(|it| it.message_type == MessageType::Query);
        let Header { metadata, counts } = header.ok_or(None)?;
        let refuse = |code| Message::error_msg(metadata.id, metadata.op_code, code).to_vec().ok();
        if metadata.op_code != OpCode::Query {
            return Err(refuse(ResponseCode::NotImp));
        }
        // Hundreds of records with compressed names would be expensive to decode.
        if counts.queries != 1 || counts.answers.max(counts.authorities).max(counts.additionals) > 2
        {
            return Err(refuse(ResponseCode::FormErr));
        }
        let mut message = decode(bytes).ok_or_else(|| refuse(ResponseCode::FormErr))?;
        Ok(Self { query: message.queries.pop().ok_or(None)?, metadata, edns: message.edns })
    }

    /// The size limit of a response over UDP.
    pub(super) fn limit(&self) -> u16 {
        self.edns.as_ref().map_or(0, Edns::max_payload).clamp(512, UDP_BYTES)
    }

    /// The query for an upstream server. It has nothing specific to the client, so it is the cache key.
    pub(super) fn forwarded(&self) -> Message {
        let mut message = Message::new(0, MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = self.metadata.recursion_desired;
        message.metadata.checking_disabled = self.metadata.checking_disabled;
        let mut query = self.query.clone();
        query.name = query.name.to_lowercase();
        message.queries.push(query);
        message.edns = self.own_edns();
        message
    }

    fn own_edns(&self) -> Option<Edns> {
        let mut own = Edns::new();
        own.set_max_payload(UDP_BYTES).set_dnssec_ok(self.edns.as_ref()?.flags().dnssec_ok);
        Some(own)
    }

    /// Encodes `response` as the reply to this request, in at most `limit` bytes. Additional records
    /// are left out before the reply is truncated.
    pub(super) fn reply(&self, response: &Message, limit: u16) -> Option<Vec<u8>> {
        let mut metadata = Metadata::response_from_request(&self.metadata);
        metadata.recursion_available = true;
        metadata.response_code = response.response_code;
        metadata.authoritative = response.authoritative;
        metadata.authentic_data = response.authentic_data;
        metadata.truncation = response.truncation;
        let answers: Vec<_> =
            response.answers.iter().map(|it| Answer(&self.query.name, it)).collect();
        let encode = |additionals: &[Record]| {
            let mut bytes = Vec::new();
            let mut encoder = BinEncoder::new(&mut bytes);
            encoder.set_max_size(limit);
            let header = emit_message_parts(
                &metadata,
                &mut std::iter::once(&self.query),
                &mut answers.iter(),
                &mut response.authorities.iter(),
                &mut additionals.iter(),
                self.own_edns().as_ref(),
                None,
                &mut encoder,
            );
            Some((header.ok()?.truncation, bytes))
        };
        match encode(&response.additionals)? {
            (true, _) if !response.additionals.is_empty() => Some(encode(&[])?.1),
            (_, bytes) => Some(bytes),
        }
    }
}

/// The queried name and a record of the answer section.
///
/// hickory compresses only the first 120 names of a message, which would cut the addresses of a headless
/// Service that fit in a TCP response from 4,000 to about 1,300.
struct Answer<'a>(&'a Name, &'a Record);

impl BinEncodable for Answer<'_> {
    fn emit(&self, encoder: &mut BinEncoder<'_>) -> Result<(), ProtoError> {
        const POINTER_TO_QUERY: u16 = 0xc00c;
        let Self(queried, record) = *self;
        let Some(address) = record.data.ip_addr().filter(|_| record.name == *queried) else {
            return record.emit(encoder);
        };
        encoder.emit_u16(POINTER_TO_QUERY)?;
        record.record_type().emit(encoder)?;
        record.dns_class.emit(encoder)?;
        encoder.emit_u32(record.ttl)?;
        encoder.emit_u16(if address.is_ipv4() { 4 } else { 16 })?;
        record.data.emit(encoder)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use hickory_proto::rr::RData;
    use hickory_proto::rr::rdata::A;

    use super::*;

    /// A response that gives `name` the address 192.0.2.1.
    pub(in super::super) fn resolved(name: &Name, ttl: u32) -> Message {
        let mut message = response(ResponseCode::NoError);
        message.add_answer(Record::from_rdata(name.clone(), ttl, RData::A(A::new(192, 0, 2, 1))));
        message
    }

    fn request() -> Request {
        Request::new(parse_name("many.default.svc.cluster.local").unwrap(), RecordType::A)
    }

    #[test]
    fn damaged_queries_are_refused_or_answered() {
        let bytes = request().forwarded().to_vec().unwrap();
        for at in 0..bytes.len() {
            let reply = Request::read(&bytes[..at]).err().flatten();
            let code = reply.map(|it| Message::from_vec(&it).unwrap().response_code);
            // Without its OPT record, of 11 bytes, the query is whole.
            let is_refused = at >= 12 && at != bytes.len() - 11;
            assert_eq!(code, is_refused.then_some(ResponseCode::FormErr), "{at}");
            for byte in 0..=u8::MAX {
                let mut damaged = bytes.clone();
                damaged[at] = byte;
                if let Ok(read) = Request::read(&damaged) {
                    assert!(read.reply(&resolved(&read.query.name, 5), read.limit()).is_some());
                }
            }
        }
    }

    #[test]
    fn only_missing_answers_truncate_a_reply() {
        let request = request();
        for (answers, additionals, limit, expected) in [
            (1, 1, 512, (1, 1, false)),
            (1, 100, 512, (1, 0, false)),
            (100, 1, 512, (28, 0, true)),
            (4_000, 0, u16::MAX, (4_000, 0, false)),
        ] {
            let mut message = resolved(&request.query.name, 5);
            message.additionals = vec![message.answers[0].clone(); additionals];
            message.answers = vec![message.answers[0].clone(); answers];
            let reply = Message::from_vec(&request.reply(&message, limit).unwrap()).unwrap();
            assert_eq!((reply.answers.len(), reply.additionals.len(), reply.truncation), expected);
        }
    }
}

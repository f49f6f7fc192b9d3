//! Decodes DNS messages as leniently as CoreDNS. `hickory-proto` rejects a whole message for one
//! unusual record or option, or for overstated counts.

use hickory_proto::op::{Edns, Header, Message, Query};
use hickory_proto::rr::rdata::{NULL, OPT};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder};

pub(super) fn decode(bytes: &[u8]) -> Option<Message> {
    Message::from_vec(bytes).ok().or_else(|| record_by_record(bytes))
}

fn record_by_record(bytes: &[u8]) -> Option<Message> {
    let mut decoder = BinDecoder::new(bytes);
    let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
    let mut message = Message::query();
    message.metadata = metadata;
    for _ in 0..counts.queries {
        message.queries.push(Query::read(&mut decoder).ok()?);
    }
    let sections = [
        (&mut message.answers, counts.answers),
        (&mut message.authorities, counts.authorities),
        (&mut message.additionals, counts.additionals),
    ];
    for (section, count) in sections {
        for _ in 0..count {
            if decoder.is_empty() {
                break;
            }
            let record = record(&mut decoder)?;
            if record.record_type() == RecordType::OPT {
                message.edns.get_or_insert_with(|| Edns::from(&record));
            } else {
                section.push(record);
            }
        }
    }
    // Otherwise a truncated message would read as NODATA.
    if message.answers.is_empty() && counts.answers > 0 {
        return None;
    }
    if let Some(edns) = &message.edns {
        message.metadata.merge_response_code(edns.rcode_high());
    }
    Some(message)
}

/// Data that cannot be decoded stays as it is, unless it may point to names elsewhere in the message.
fn record(decoder: &mut BinDecoder<'_>) -> Option<Record> {
    use RecordType::{A, AAAA, CNAME, MX, NAPTR, NS, PTR, SOA, SRV};

    let mut strict = decoder.clone(u16::try_from(decoder.index()).ok()?);
    let (name, code) = (Name::read(decoder).ok()?, RecordType::read(decoder).ok()?);
    let class = decoder.read_u16().ok()?.unverified();
    let ttl = decoder.read_u32().ok()?.unverified();
    let length = decoder.read_u16().ok()?.unverified();
    let data = decoder.read_vec(length.into()).ok()?.unverified();
    let (class, data) = match (Record::read(&mut strict), code) {
        (_, RecordType::OPT) => (DNSClass::for_opt(class), RData::OPT(OPT::default())),
        (Ok(record), _) => return Some(record),
        (Err(_), A | AAAA | CNAME | MX | NAPTR | NS | PTR | SOA | SRV) => return None,
        (Err(_), _) if data.is_empty() => return None,
        (Err(_), _) => (class.into(), RData::Unknown { code, rdata: NULL::with(data) }),
    };
    let mut record = Record::from_rdata(name, ttl, data);
    record.dns_class = class;
    Some(record)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A response with an address for `a.`, and these additional records.
    fn with(count: u8, additionals: &[u8]) -> Vec<u8> {
        let header = [0, 1, 0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, count];
        let answer = b"\x01a\0\0\x01\0\x01\xc0\x0c\0\x01\0\x01\0\0\0\x05\0\x04\xc0\0\x02\x01";
        [&header, &answer[..], additionals].concat()
    }

    #[test]
    fn an_odd_record_does_not_cost_the_answer() {
        let opt = b"\0\0\x29\x04\xd0\0\0\0\0\0\0";
        let subnet_without_family = b"\0\0\x29\x04\xd0\0\0\0\0\0\x08\0\x08\0\x04\0\0\0\0";
        let empty_txt = b"\xc0\x0c\0\x10\0\x01\0\0\0\x05\0\0";
        let odd_caa = b"\xc0\x0c\x01\x01\0\x01\0\0\0\x05\0\x06\0\x03a-bc";
        for (bytes, kept) in [
            (with(1, b""), &b""[..]),
            (with(2, &opt.repeat(2)), opt),
            (with(1, subnet_without_family), opt),
            (with(1, empty_txt), empty_txt),
            (with(1, odd_caa), odd_caa),
        ] {
            assert!(Message::from_vec(&bytes).is_err());
            let passed_on = decode(&bytes).unwrap().to_vec().unwrap();
            assert_eq!(passed_on, with(u8::from(!kept.is_empty()), kept));
        }
    }

    #[test]
    fn a_response_that_was_cut_is_not_one_without_records() {
        let bytes = with(0, b"");
        assert!((0..bytes.len()).all(|at| decode(&bytes[..at]).is_none()));
    }
}

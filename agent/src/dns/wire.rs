//! DNS messages (RFC 1035, with RFC 6891's sizes) as far as this server reads and writes them.
//!
//! Owns: names, questions and the few kinds of records that the cluster's names have. What others
//! answer is passed on as it is. Pure. The bytes are anybody's, so every length is checked, and a name
//! can only point back.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};

/// Types of records.
pub(super) mod kind {
    pub(in super::super) const A: u16 = 1;
    pub(in super::super) const CNAME: u16 = 5;
    pub(in super::super) const SOA: u16 = 6;
    pub(in super::super) const PTR: u16 = 12;
    pub(in super::super) const TXT: u16 = 16;
    pub(in super::super) const AAAA: u16 = 28;
    pub(in super::super) const SRV: u16 = 33;
    pub(in super::super) const OPT: u16 = 41;
    pub(in super::super) const ANY: u16 = 255;
}

/// Largest answer over UDP that no network breaks in parts.
pub(super) const UDP_BYTES: u16 = 1_232;
/// Bytes before the question.
pub(super) const HEADER: usize = 12;
const NAME_BYTES: usize = 255;
const LABEL_BYTES: usize = 63;
const IN: u16 = 1;

const RESPONSE: u16 = 1 << 15;
const OPERATION: u16 = 0b1111 << 11;
const AUTHORITATIVE: u16 = 1 << 10;
pub(super) const TRUNCATED: u16 = 1 << 9;
const RECURSION_DESIRED: u16 = 1 << 8;
const RECURSION_AVAILABLE: u16 = 1 << 7;
const CHECKING_DISABLED: u16 = 1 << 4;
const CODE: u16 = 0b1111;

/// How a question went.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Code {
    #[default]
    Success = 0,
    Malformed = 1,
    Failure = 2,
    NoSuchName = 3,
    NotImplemented = 4,
}

/// A name as it is sent: each label with its length in front, and a zero at the end.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name(Vec<u8>);

/// What a client asks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) id: u16,
    flags: u16,
    /// As the client wrote it.
    pub(super) name: Name,
    pub(super) kind: u16,
    class: u16,
    /// The client's limit for UDP, and whether it wants signatures; none without RFC 6891.
    extended: Option<(u16, bool)>,
}

/// A record's contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Data {
    A(Ipv4Addr),
    Aaaa(Ipv6Addr),
    Cname(Name),
    Ptr(Name),
    Srv { port: u16, target: Name },
    Txt(&'static str),
    Soa { server: Name, mailbox: Name },
}

/// A record of class IN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) name: Name,
    pub(super) ttl: u32,
    pub(super) data: Data,
}

/// What a client is told.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Answer {
    pub(super) code: Code,
    pub(super) answers: Vec<Record>,
    pub(super) authorities: Vec<Record>,
    pub(super) additionals: Vec<Record>,
}

fn number(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(bytes.get(at..at + 2)?.try_into().ok()?))
}

// === impl Name ===

impl Name {
    /// From its labels; none if it would be too long.
    pub(super) fn new<'a>(labels: impl IntoIterator<Item = &'a [u8]>) -> Option<Self> {
        let mut bytes = Vec::new();
        for label in labels {
            if label.is_empty() || label.len() > LABEL_BYTES {
                return None;
            }
            bytes.push(label.len() as u8);
            bytes.extend(label);
        }
        bytes.push(0);
        (bytes.len() <= NAME_BYTES).then_some(Self(bytes))
    }

    /// From its usual form, with or without the dot at the end.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let text = text.strip_suffix('.').unwrap_or(text);
        Self::new(text.split('.').filter(|_| !text.is_empty()).map(str::as_bytes))
    }

    /// The same below `label`.
    pub(super) fn below(&self, label: &str) -> Option<Self> {
        Self::new(std::iter::once(label.as_bytes()).chain(self.labels()))
    }

    pub(super) fn labels(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = self.0.as_slice();
        std::iter::from_fn(move || {
            let (length, after) = rest.split_first().filter(|(length, _)| **length > 0)?;
            let (label, after) = after.split_at(usize::from(*length));
            rest = after;
            Some(label)
        })
    }

    /// The labels in lower case, which is how names are compared.
    pub(super) fn words(&self) -> Vec<String> {
        self.labels().map(|it| String::from_utf8_lossy(it).to_ascii_lowercase()).collect()
    }

    /// Reads one from a message, and says where it ends there.
    fn read(message: &[u8], mut at: usize) -> Option<(Self, usize)> {
        let (mut labels, mut length, mut end) = (Vec::new(), 1, None);
        loop {
            let first = usize::from(*message.get(at)?);
            if first & 0xc0 == 0xc0 {
                let target = ((first & 0x3f) << 8) | usize::from(*message.get(at + 1)?);
                end = end.or(Some(at + 2));
                // Only back, or it might never end.
                at = Some(target).filter(|target| *target < at)?;
                continue;
            }
            if first == 0 {
                return Some((Self::new(labels)?, end.unwrap_or(at + 1)));
            }
            length += first + 1;
            if first > LABEL_BYTES || length > NAME_BYTES {
                return None;
            }
            labels.push(message.get(at + 1..at + 1 + first)?);
            at += first + 1;
        }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for label in self.labels() {
            write!(f, "{}.", label.escape_ascii())?;
        }
        Ok(())
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

// === impl Request ===

impl Request {
    /// Reads a question. `Err`: what to answer if it is none; nothing for what is an answer itself, or
    /// two servers might talk for ever.
    pub(super) fn read(bytes: &[u8]) -> Result<Self, Option<Vec<u8>>> {
        let flags = number(bytes, 2).filter(|flags| flags & RESPONSE == 0).ok_or(None)?;
        let refuse = |code: Code| {
            let mut header = bytes.get(..HEADER)?.to_vec();
            let flags = (flags & (OPERATION | RECURSION_DESIRED)) | RESPONSE | code as u16;
            header[2..4].copy_from_slice(&flags.to_be_bytes());
            header[4..].fill(0);
            Some(header)
        };
        if flags & OPERATION != 0 {
            return Err(refuse(Code::NotImplemented));
        }
        Self::read_body(bytes, flags).ok_or_else(|| refuse(Code::Malformed))
    }

    fn read_body(bytes: &[u8], flags: u16) -> Option<Self> {
        let count = |at| number(bytes, at).map(usize::from);
        let (name, end) = Name::read(bytes, HEADER)?;
        let (kind, class) = (number(bytes, end)?, number(bytes, end + 2)?);
        let is_whole = end == HEADER + name.0.len() && count(4)? == 1;
        let mut extended = None;
        let mut at = end + 4;
        for _ in 0..count(6)? + count(8)? + count(10)? {
            let record = Found::read(bytes, at)?;
            if record.kind == kind::OPT {
                let signed = record.ttl & (1 << 15) != 0;
                extended = Some((record.class.max(512), signed));
            }
            at = record.end;
        }
        is_whole.then(|| Self {
            id: number(bytes, 0).unwrap_or_default(),
            flags,
            name,
            kind,
            class,
            extended,
        })
    }

    /// A question of our own.
    pub(super) fn new(name: Name, kind: u16) -> Self {
        Self { id: 0, flags: RECURSION_DESIRED, name, kind, class: IN, extended: None }
    }

    /// Most bytes of an answer over UDP.
    pub(super) fn limit(&self) -> usize {
        usize::from(self.extended.map_or(512, |(limit, _)| limit.min(UDP_BYTES)))
    }

    /// The question for another server: without what is the client's own affair, so that one answer
    /// is good for all who ask the same.
    pub(super) fn forwarded(&self) -> Vec<u8> {
        let flags = self.flags & (RECURSION_DESIRED | CHECKING_DISABLED);
        let mut bytes = header(0, flags, [1, 0, 0, u16::from(self.extended.is_some())]);
        bytes.extend(self.name.0.to_ascii_lowercase());
        bytes.extend([self.kind, self.class].map(u16::to_be_bytes).concat());
        self.write_extension(&mut bytes);
        bytes
    }

    fn write_extension(&self, bytes: &mut Vec<u8>) {
        if let Some((_, signed)) = self.extended {
            bytes.push(0);
            bytes.extend(
                [kind::OPT, UDP_BYTES, 0, u16::from(signed) << 15, 0]
                    .map(u16::to_be_bytes)
                    .concat(),
            );
        }
    }

    /// Another server's answer to [`Request::forwarded`] as an answer to this very question.
    pub(super) fn adopt(&self, mut answer: Vec<u8>) -> Vec<u8> {
        answer[..2].copy_from_slice(&self.id.to_be_bytes());
        // It has our question in lower case, which is as long.
        answer[HEADER..HEADER + self.name.0.len()].copy_from_slice(&self.name.0);
        answer
    }

    /// The answer in at most `limit` bytes: what may be missing goes first; then the client is told to
    /// ask again by TCP, and has a part of the answer if it cannot.
    pub(super) fn answer(&self, answer: &Answer, limit: usize) -> Vec<u8> {
        let (mut count, mut additionals) = (answer.answers.len(), answer.additionals.as_slice());
        loop {
            let bytes = self.write(answer, count, additionals);
            if bytes.len() <= limit || count == 0 {
                return bytes;
            }
            if additionals.is_empty() {
                count = (count * limit / bytes.len()).min(count - 1);
            }
            additionals = &[];
        }
    }

    fn write(&self, answer: &Answer, count: usize, additionals: &[Record]) -> Vec<u8> {
        let is_part = count < answer.answers.len();
        let flags = RESPONSE
            | AUTHORITATIVE
            | RECURSION_AVAILABLE
            | (self.flags & RECURSION_DESIRED)
            | if is_part { TRUNCATED } else { 0 }
            | answer.code as u16;
        let more = additionals.len() + usize::from(self.extended.is_some());
        let counts = [1, count as u16, answer.authorities.len() as u16, more as u16];
        let mut bytes = header(self.id, flags, counts);
        bytes.extend(&self.name.0);
        bytes.extend([self.kind, self.class].map(u16::to_be_bytes).concat());
        for record in answer.answers[..count].iter().chain(&answer.authorities).chain(additionals) {
            record.write(&self.name, &mut bytes);
        }
        self.write_extension(&mut bytes);
        bytes
    }
}

fn header(id: u16, flags: u16, counts: [u16; 4]) -> Vec<u8> {
    let mut bytes = [id, flags].map(u16::to_be_bytes).concat();
    bytes.extend(counts.map(u16::to_be_bytes).concat());
    bytes
}

// === impl Record ===

impl Record {
    fn write(&self, question: &Name, bytes: &mut Vec<u8>) {
        if self.name == *question {
            // Where the question's name begins.
            bytes.extend([0xc0, HEADER as u8]);
        } else {
            bytes.extend(&self.name.0);
        }
        let (kind, data) = self.data.write();
        bytes.extend([kind, IN].map(u16::to_be_bytes).concat());
        bytes.extend(self.ttl.to_be_bytes());
        bytes.extend((data.len() as u16).to_be_bytes());
        bytes.extend(data);
    }
}

impl Data {
    fn write(&self) -> (u16, Vec<u8>) {
        match self {
            Self::A(address) => (kind::A, address.octets().to_vec()),
            Self::Aaaa(address) => (kind::AAAA, address.octets().to_vec()),
            Self::Cname(name) => (kind::CNAME, name.0.clone()),
            Self::Ptr(name) => (kind::PTR, name.0.clone()),
            Self::Srv { port, target } => {
                // Priority, weight: all the same.
                let numbers = [0, 100, *port].map(u16::to_be_bytes).concat();
                (kind::SRV, [numbers, target.0.clone()].concat())
            }
            Self::Txt(text) => {
                let mut data = vec![text.len() as u8];
                data.extend(text.bytes());
                (kind::TXT, data)
            }
            Self::Soa { server, mailbox } => {
                // Serial, refresh, retry, expire, and how long "there is no such name" holds.
                let numbers = [1, 7_200, 1_800, 86_400, 5_u32].map(u32::to_be_bytes).concat();
                (kind::SOA, [server.0.clone(), mailbox.0.clone(), numbers].concat())
            }
        }
    }
}

/// A record of a message, as far as it has to be understood.
struct Found {
    name: Name,
    kind: u16,
    class: u16,
    ttl: u32,
    /// Where its time to live stands, its data, and the next one.
    ttl_at: usize,
    data: usize,
    end: usize,
}

impl Found {
    fn read(bytes: &[u8], at: usize) -> Option<Self> {
        let (name, at) = Name::read(bytes, at)?;
        let ttl = u32::from_be_bytes(bytes.get(at + 4..at + 8)?.try_into().ok()?);
        let data = at + 10;
        let end = data + usize::from(number(bytes, at + 8)?);
        let (kind, class) = (number(bytes, at)?, number(bytes, at + 2)?);
        (end <= bytes.len()).then_some(Self { name, kind, class, ttl, ttl_at: at + 4, data, end })
    }
}

// === Other servers' answers ===

/// All records of an answer; none if it is malformed.
fn records(answer: &[u8]) -> Option<Vec<Found>> {
    let (_, end) = Name::read(answer, HEADER)?;
    let mut at = end + 4;
    let count: usize =
        [6, 8, 10].into_iter().filter_map(|at| number(answer, at)).map(usize::from).sum();
    let mut all = Vec::new();
    for _ in 0..count {
        let record = Found::read(answer, at)?;
        at = record.end;
        all.push(record);
    }
    Some(all)
}

/// Whether this answers that question: its number, its name, type and class.
pub(super) fn answers(answer: &[u8], question: &[u8]) -> bool {
    let asked = |bytes: &[u8]| {
        let (name, end) = Name::read(bytes, HEADER)?;
        (end == HEADER + name.0.len()).then_some(())?;
        Some((
            number(bytes, 0)?,
            number(bytes, end)?,
            number(bytes, end + 2)?,
            name.0.to_ascii_lowercase(),
        ))
    };
    number(answer, 2).is_some_and(|flags| flags & RESPONSE != 0)
        && asked(answer).is_some_and(|it| Some(it) == asked(question))
}

/// For how many seconds an answer holds; none if it is not to be kept.
pub(super) fn holds(answer: &[u8]) -> Option<u32> {
    let flags = number(answer, 2)?;
    let is_known = matches!(flags & CODE, 0 | 3) && flags & TRUNCATED == 0;
    let records = records(answer).filter(|_| is_known)?;
    let kept = records.iter().filter(|it| it.kind != kind::OPT);
    kept.map(|it| it.ttl).min().filter(|seconds| *seconds > 0)
}

/// Takes `seconds` off what an answer says about how long it holds.
pub(super) fn age(answer: &mut [u8], seconds: u32) {
    for record in records(answer).into_iter().flatten().filter(|it| it.kind != kind::OPT) {
        let left = record.ttl.saturating_sub(seconds);
        answer[record.ttl_at..record.ttl_at + 4].copy_from_slice(&left.to_be_bytes());
    }
}

/// An answer that is too long for the client, without its records: it asks again by TCP.
pub(super) fn shortened(answer: &[u8]) -> Vec<u8> {
    let end = Name::read(answer, HEADER).map_or(HEADER, |(_, end)| end + 4);
    let mut short = answer[..end.min(answer.len())].to_vec();
    let flags = number(&short, 2).unwrap_or_default() | TRUNCATED;
    short[2..4].copy_from_slice(&flags.to_be_bytes());
    short[6..HEADER].fill(0);
    short
}

/// Whether the server could not or would not say anything: another one may.
pub(super) fn is_failure(answer: &[u8]) -> bool {
    number(answer, 2).is_none_or(|flags| !matches!(flags & CODE, 0 | 3))
}

/// The addresses in an answer, and the names that lead there, without what comes beside it.
pub(super) fn addresses(answer: &[u8]) -> Vec<Record> {
    let answers = number(answer, 6).map_or(0, usize::from);
    let known = records(answer).into_iter().flatten().take(answers).filter_map(|it| {
        let data = &answer[it.data..it.end];
        let data = match it.kind {
            kind::A => Data::A(<[u8; 4]>::try_from(data).ok()?.into()),
            kind::AAAA => Data::Aaaa(<[u8; 16]>::try_from(data).ok()?.into()),
            kind::CNAME => Data::Cname(Name::read(answer, it.data)?.0),
            _ => return None,
        };
        Some(Record { name: it.name, ttl: it.ttl, data })
    });
    known.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        Name::parse(text).unwrap()
    }

    #[test]
    fn names_have_their_bounds() {
        assert_eq!(name("web.a.").to_string(), "web.a.");
        assert_eq!(name("").to_string(), "");
        for bad in ["a..b".to_owned(), "x".repeat(64), vec!["x".repeat(63); 5].join(".")] {
            assert_eq!(Name::parse(&bad), None, "{bad}");
        }
        let message = |body: &[u8]| [&[0; HEADER], body].concat();
        let points_back = message(&[1, b'a', 0, 1, b'b', 0xc0, 12]);
        assert_eq!(Name::read(&points_back, 15), Some((name("b.a"), 19)));
        for bad in
            [&[0xc0, 12][..], &[0xc0, 14, 0xc0, 12], &[5, b'a'], &[0x80, 0], &[1, b'a', 0xc0, 12]]
        {
            assert_eq!(Name::read(&message(bad), HEADER), None, "{bad:?}");
        }
    }

    #[test]
    fn a_question_is_read_as_it_was_written() {
        let mut asked = Request::new(name("Web.a"), kind::A);
        asked.extended = Some((UDP_BYTES, true));
        let mut bytes = asked.forwarded();
        bytes[..2].copy_from_slice(&[1, 2]);
        let read = Request::read(&bytes).unwrap();
        assert_eq!(
            (read.id, read.name.to_string(), read.limit()),
            (0x102, "web.a.".to_owned(), 1_232)
        );
        assert_eq!(read.extended, asked.extended);
        for cut in 0..bytes.len() {
            let answer = Request::read(&bytes[..cut]).unwrap_err();
            let code = answer.map(|it| (it.len(), it[3] & 15));
            assert_eq!(code, (cut >= HEADER).then_some((HEADER, Code::Malformed as u8)), "{cut}");
        }
        bytes[2] |= 0x20;
        assert_eq!(Request::read(&bytes).unwrap_err().unwrap()[3] & 15, Code::NotImplemented as u8);
        bytes[2] |= 0x80;
        assert_eq!(Request::read(&bytes), Err(None), "an answer");
    }

    #[test]
    fn an_answer_is_read_aged_and_shortened() {
        let asked = Request::new(name("a.example"), kind::A);
        let to = |ttl, data| Record { name: name("b.example"), ttl, data };
        let first =
            Record { name: name("a.example"), ttl: 60, data: Data::Cname(name("b.example")) };
        let records = vec![
            first,
            to(30, Data::A([192, 0, 2, 1].into())),
            to(40, Data::Aaaa(Ipv6Addr::LOCALHOST)),
        ];
        let glue = vec![to(50, Data::A([192, 0, 2, 9].into()))];
        let answer = Answer { answers: records.clone(), additionals: glue, ..Answer::default() };
        let mut bytes = asked.answer(&answer, 512);
        assert!(answers(&bytes, &asked.forwarded()));
        assert!(!answers(&bytes, &Request::new(name("b.example"), kind::A).forwarded()));
        assert_eq!((addresses(&bytes), holds(&bytes)), (records, Some(30)));
        age(&mut bytes, 10);
        assert_eq!(holds(&bytes), Some(20));
        let short = shortened(&bytes);
        assert_eq!(holds(&short), None);
        assert!(short.len() < bytes.len() && answers(&short, &asked.forwarded()));
        let part = asked.answer(&answer, bytes.len() - 1);
        assert!(part.len() < bytes.len() && !addresses(&part).is_empty());
        for cut in 0..bytes.len() {
            assert_eq!((holds(&bytes[..cut]), addresses(&bytes[..cut])), (None, Vec::new()));
            age(&mut bytes.clone()[..cut], 1);
        }
    }
}

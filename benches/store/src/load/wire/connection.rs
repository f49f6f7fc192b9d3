//! A sans-I/O HTTP/2 client connection: streams, flow control and gRPC message framing.
//!
//! A message is passed on as a slice of the input; only one that spans frames is copied.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::frame::{self, FrameHeader};
use super::hpack::{Decoder, Encoder, Status};

/// The receive windows of a stream and of the connection.
const STREAM_WINDOW: u32 = 16 << 20;
const CONNECTION_WINDOW: u32 = 256 << 20;
/// HTTP/2's initial window.
const WINDOW_DEFAULT: u32 = 65_535;
const FRAME_BYTES: usize = 16_384;
/// The length of a message's prefix: the compression flag and the length.
pub(super) const PREFIX_BYTES: usize = 5;

/// Why a call or the whole connection failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(in crate::load) enum WireError {
    #[error("a frame of kind {0} that is too short")]
    ShortFrame(u8),
    #[error("headers without a begin")]
    UnexpectedContinuation,
    #[error("{0}")]
    Hpack(&'static str),
    #[error("the server closes the connection: {0}")]
    GoAway(String),
    #[error("the server reset it: {0}")]
    Reset(u8),
    #[error("an answer without a status")]
    MissingStatus,
    #[error("HTTP status {0}")]
    Http(String),
    #[error("status {code}: {message}")]
    Grpc { code: u32, message: String },
    #[error("{0}")]
    Disconnected(String),
}

/// What happens to a call.
#[derive(Debug)]
pub(in crate::load) enum Event<'a> {
    /// A message of the response.
    Message(&'a [u8]),
    /// The call has ended with this status.
    Ended(Result<(), WireError>),
}

/// A callback for events, with the slot that the call was opened for.
pub(in crate::load) type Sink<'a> = &'a mut dyn FnMut(usize, Event<'_>);

#[derive(Debug)]
struct Stream {
    slot: usize,
    /// An incomplete message.
    partial: Vec<u8>,
    /// Data that flow control blocks, and the offset of its first unsent byte.
    unsent: Vec<u8>,
    unsent_from: usize,
    /// Whether the last request is queued, and whether END_STREAM was sent.
    last: bool,
    closed: bool,
    window: i64,
    received: u32,
}

#[derive(Debug)]
pub(in crate::load) struct Connection {
    out: Vec<u8>,
    written: usize,
    input: Vec<u8>,
    encoder: Encoder,
    decoder: Decoder,
    /// A header block that awaits a CONTINUATION frame.
    headers: Option<(FrameHeader, Vec<u8>)>,
    streams: BTreeMap<u32, Stream>,
    next_stream: u32,
    window: i64,
    stream_window: i64,
    frame_bytes: usize,
    blocked: VecDeque<u32>,
    received: u32,
}

impl Connection {
    pub(in crate::load) fn new(authority: &str, tls: bool) -> Self {
        let mut out = frame::PREFACE.to_vec();
        frame::put_settings(
            &mut out,
            &[(frame::SETTING_PUSH, 0), (frame::SETTING_WINDOW, STREAM_WINDOW)],
        );
        frame::put_window_update(&mut out, 0, CONNECTION_WINDOW - WINDOW_DEFAULT);
        Self {
            out,
            written: 0,
            input: Vec::new(),
            encoder: Encoder::new(authority, tls),
            decoder: Decoder::default(),
            headers: None,
            streams: BTreeMap::new(),
            next_stream: 1,
            window: i64::from(WINDOW_DEFAULT),
            stream_window: i64::from(WINDOW_DEFAULT),
            frame_bytes: FRAME_BYTES,
            blocked: VecDeque::new(),
            received: 0,
        }
    }

    /// Sends the token of a login with each call.
    pub(in crate::load) fn with_token(mut self, token: Option<Arc<str>>) -> Self {
        self.encoder.token = token;
        self
    }

    /// Opens a call with its first message, framed; `last` if no other follows.
    pub(in crate::load) fn open(
        &mut self,
        slot: usize,
        path: &str,
        message: &[u8],
        last: bool,
    ) -> u32 {
        let id = self.next_stream;
        self.next_stream += 2;
        let header_at = self.out.len();
        frame::put_header(&mut self.out, 0, frame::HEADERS, frame::END_HEADERS, id);
        self.encoder.request(path, &mut self.out);
        let length = (self.out.len() - header_at - frame::HEADER_BYTES) as u32;
        self.out[header_at..header_at + 3].copy_from_slice(&length.to_be_bytes()[1..]);
        let stream = Stream {
            slot,
            partial: Vec::new(),
            unsent: Vec::new(),
            unsent_from: 0,
            last: false,
            closed: false,
            window: self.stream_window,
            received: 0,
        };
        self.streams.insert(id, stream);
        self.send(id, message, last);
        id
    }

    /// Sends another message on a call; false if it is over.
    pub(in crate::load) fn send(&mut self, id: u32, message: &[u8], last: bool) -> bool {
        let Some(stream) = self.streams.get_mut(&id) else { return false };
        let length = message.len() as i64;
        let direct = stream.unsent.is_empty()
            && length <= self.window.min(stream.window)
            && message.len() <= self.frame_bytes;
        if direct {
            let flags = if last { frame::END_STREAM } else { 0 };
            frame::put_header(&mut self.out, message.len(), frame::DATA, flags, id);
            self.out.extend_from_slice(message);
            self.window -= length;
            stream.window -= length;
            stream.closed = last;
            return true;
        }
        if stream.unsent.is_empty() {
            self.blocked.push_back(id);
        }
        stream.unsent.extend_from_slice(message);
        stream.last = last;
        self.send_blocked();
        true
    }

    /// Resets a call; false if it has ended already.
    pub(in crate::load) fn cancel(&mut self, id: u32) -> bool {
        self.streams.remove(&id).map(|_| frame::put_reset(&mut self.out, id)).is_some()
    }

    /// Replaces the content of `buffer` with the pending bytes, which then count as written.
    pub(in crate::load) fn swap_pending(&mut self, buffer: &mut Vec<u8>) {
        buffer.clear();
        self.out.drain(..std::mem::take(&mut self.written));
        std::mem::swap(&mut self.out, buffer);
    }

    /// Sends what flow control now lets pass.
    fn send_blocked(&mut self) {
        for _ in 0..self.blocked.len() {
            let Some(id) = self.blocked.pop_front() else { return };
            let Some(stream) = self.streams.get_mut(&id) else { continue };
            loop {
                let left = stream.unsent.len() - stream.unsent_from;
                let window = self.window.min(stream.window).max(0) as usize;
                let part = left.min(window).min(self.frame_bytes);
                if part == 0 {
                    break;
                }
                let all = part == left;
                let flags = if all && stream.last { frame::END_STREAM } else { 0 };
                frame::put_header(&mut self.out, part, frame::DATA, flags, id);
                let from = stream.unsent_from;
                self.out.extend_from_slice(&stream.unsent[from..from + part]);
                stream.unsent_from += part;
                self.window -= part as i64;
                stream.window -= part as i64;
                stream.closed = all && stream.last;
            }
            if stream.unsent_from == stream.unsent.len() {
                stream.unsent = Vec::new();
                stream.unsent_from = 0;
            } else {
                self.blocked.push_back(id);
            }
        }
    }

    /// What is to be written to the socket.
    pub(in crate::load) fn pending(&self) -> &[u8] {
        &self.out[self.written..]
    }

    /// Marks this many pending bytes as written.
    pub(in crate::load) fn wrote(&mut self, bytes: usize) {
        self.written += bytes;
        if self.written == self.out.len() {
            self.out.clear();
            self.written = 0;
        }
    }

    /// Processes bytes read from the socket. An error ends the connection.
    pub(in crate::load) fn receive(
        &mut self,
        bytes: &[u8],
        sink: Sink<'_>,
    ) -> Result<(), WireError> {
        if self.input.is_empty() {
            let taken = self.frames(bytes, sink)?;
            self.input.extend_from_slice(&bytes[taken..]);
            return Ok(());
        }
        let mut input = std::mem::take(&mut self.input);
        input.extend_from_slice(bytes);
        let taken = self.frames(&input, sink)?;
        input.drain(..taken);
        self.input = input;
        Ok(())
    }

    /// Processes all complete frames, and returns the number of bytes consumed.
    fn frames(&mut self, bytes: &[u8], sink: Sink<'_>) -> Result<usize, WireError> {
        let mut at = 0;
        while let Some(header) = FrameHeader::read(&bytes[at..]) {
            let from = at + frame::HEADER_BYTES;
            let Some(payload) = bytes.get(from..from + header.length) else { break };
            self.frame(&header, payload, sink)?;
            at = from + header.length;
        }
        Ok(at)
    }

    fn frame(
        &mut self,
        header: &FrameHeader,
        payload: &[u8],
        sink: Sink<'_>,
    ) -> Result<(), WireError> {
        let short = || WireError::ShortFrame(header.kind);
        match header.kind {
            frame::DATA => {
                let data = frame::content(header, payload).ok_or_else(short)?;
                self.data(header, payload.len() as u32, data, sink);
            }
            frame::HEADERS => {
                let block = frame::content(header, payload).ok_or_else(short)?;
                if header.flags & frame::END_HEADERS == 0 {
                    self.headers = Some((*header, block.to_vec()));
                } else {
                    self.status(header, block, sink)?;
                }
            }
            frame::CONTINUATION => {
                let (first, mut block) =
                    self.headers.take().ok_or(WireError::UnexpectedContinuation)?;
                block.extend_from_slice(payload);
                if header.flags & frame::END_HEADERS == 0 {
                    self.headers = Some((first, block));
                } else {
                    self.status(&first, &block, sink)?;
                }
            }
            frame::RST_STREAM => {
                if let Some(stream) = self.streams.remove(&header.stream) {
                    let code = payload.last().copied().unwrap_or_default();
                    sink(stream.slot, Event::Ended(Err(WireError::Reset(code))));
                }
            }
            frame::SETTINGS if header.flags & frame::ACK == 0 => self.settings(payload),
            frame::PING if header.flags & frame::ACK == 0 => {
                frame::put_header(&mut self.out, payload.len(), frame::PING, frame::ACK, 0);
                self.out.extend_from_slice(payload);
            }
            frame::GOAWAY => {
                let text = String::from_utf8_lossy(payload.get(8..).unwrap_or_default());
                return Err(WireError::GoAway(text.into_owned()));
            }
            frame::WINDOW_UPDATE => {
                let more: &[u8; 4] = payload.first_chunk().ok_or_else(short)?;
                let more = i64::from(u32::from_be_bytes(*more) & 0x7fff_ffff);
                if header.stream == 0 {
                    self.window += more;
                } else if let Some(stream) = self.streams.get_mut(&header.stream) {
                    stream.window += more;
                }
                self.send_blocked();
            }
            _ => {}
        }
        Ok(())
    }

    fn settings(&mut self, payload: &[u8]) {
        for setting in payload.as_chunks::<6>().0 {
            let name = u16::from_be_bytes([setting[0], setting[1]]);
            let value = u32::from_be_bytes([setting[2], setting[3], setting[4], setting[5]]);
            match name {
                frame::SETTING_WINDOW => {
                    let more = i64::from(value) - self.stream_window;
                    self.stream_window = i64::from(value);
                    for stream in self.streams.values_mut() {
                        stream.window += more;
                    }
                }
                frame::SETTING_FRAME => self.frame_bytes = FRAME_BYTES.min(value as usize),
                _ => {}
            }
        }
        frame::put_header(&mut self.out, 0, frame::SETTINGS, frame::ACK, 0);
        self.send_blocked();
    }

    fn data(&mut self, header: &FrameHeader, length: u32, data: &[u8], sink: Sink<'_>) {
        self.received += length;
        if self.received > CONNECTION_WINDOW / 2 {
            frame::put_window_update(&mut self.out, 0, self.received);
            self.received = 0;
        }
        let Some(stream) = self.streams.get_mut(&header.stream) else { return };
        let slot = stream.slot;
        if stream.partial.is_empty() {
            let rest = messages(data, slot, sink);
            stream.partial.extend_from_slice(rest);
        } else {
            stream.partial.extend_from_slice(data);
            let rest = messages(&stream.partial, slot, sink).len();
            let taken = stream.partial.len() - rest;
            stream.partial.drain(..taken);
        }
        if header.flags & frame::END_STREAM != 0 {
            self.streams.remove(&header.stream);
            sink(slot, Event::Ended(Err(WireError::MissingStatus)));
            return;
        }
        stream.received += length;
        if stream.received > STREAM_WINDOW / 2 {
            frame::put_window_update(&mut self.out, header.stream, stream.received);
            stream.received = 0;
        }
    }

    fn status(
        &mut self,
        header: &FrameHeader,
        block: &[u8],
        sink: Sink<'_>,
    ) -> Result<(), WireError> {
        // Also for closed streams: every block updates the dynamic table.
        let status = self.decoder.read(block).map_err(WireError::Hpack)?;
        if header.flags & frame::END_STREAM == 0 {
            return Ok(());
        }
        if let Some(stream) = self.streams.remove(&header.stream) {
            if !stream.closed {
                frame::put_reset(&mut self.out, header.stream);
            }
            sink(stream.slot, Event::Ended(call_result(status)));
        }
        Ok(())
    }

    /// Tells all calls that the connection is lost.
    pub(in crate::load) fn fail(&mut self, reason: &str, sink: Sink<'_>) {
        for stream in std::mem::take(&mut self.streams).into_values() {
            sink(stream.slot, Event::Ended(Err(WireError::Disconnected(reason.to_owned()))));
        }
    }
}

/// Delivers all complete messages and returns the rest.
fn messages<'a>(mut data: &'a [u8], slot: usize, sink: Sink<'_>) -> &'a [u8] {
    while let Some(prefix) = data.first_chunk::<PREFIX_BYTES>() {
        let length = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
        let Some(message) = data.get(PREFIX_BYTES..PREFIX_BYTES + length) else { break };
        sink(slot, Event::Message(message));
        data = &data[PREFIX_BYTES + length..];
    }
    data
}

fn call_result(status: Status) -> Result<(), WireError> {
    match status {
        Status { http: Some(http), .. } => Err(WireError::Http(http)),
        Status { grpc: Some(0), .. } => Ok(()),
        Status { grpc: Some(code), message, .. } => {
            let message = message.unwrap_or_default();
            Err(WireError::Grpc { code, message: message.replace("%20", " ") })
        }
        Status { grpc: None, .. } => Err(WireError::MissingStatus),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framed(message: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend_from_slice(&(message.len() as u32).to_be_bytes());
        bytes.extend_from_slice(message);
        bytes
    }

    fn response(stream: u32, message: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        frame::put_header(&mut bytes, 1, frame::HEADERS, frame::END_HEADERS, stream);
        bytes.push(0x88);
        let data = framed(message);
        frame::put_header(&mut bytes, data.len(), frame::DATA, 0, stream);
        bytes.extend_from_slice(&data);
        let mut trailers = vec![0x00, 11];
        trailers.extend_from_slice(b"grpc-status");
        trailers.extend_from_slice(b"\x010");
        let flags = frame::END_HEADERS | frame::END_STREAM;
        frame::put_header(&mut bytes, trailers.len(), frame::HEADERS, flags, stream);
        bytes.extend_from_slice(&trailers);
        bytes
    }

    #[test]
    fn an_answer_arrives_whole_however_it_is_cut() {
        for cut in [1, 3, 10, 1_000] {
            let mut connection = Connection::new("h", false);
            let id = connection.open(7, "/a/b", &framed(b"ask"), true);
            let mut seen = Vec::new();
            for part in response(id, b"told").chunks(cut) {
                let mut sink = |slot, event: Event<'_>| seen.push(format!("{slot} {event:?}"));
                connection.receive(part, &mut sink).unwrap();
            }
            assert_eq!(seen, ["7 Message([116, 111, 108, 100])", "7 Ended(Ok(()))"]);
        }
    }

    #[test]
    fn a_large_request_waits_for_the_window() {
        let mut connection = Connection::new("h", false);
        connection.open(0, "/a/b", &framed(&vec![0; 200_000]), true);
        let before = connection.pending().len();
        assert!((65_535..67_000).contains(&before), "{before}");
        let mut update = Vec::new();
        frame::put_window_update(&mut update, 0, 1 << 20);
        frame::put_window_update(&mut update, 1, 1 << 20);
        connection.receive(&update, &mut |_, _| ()).unwrap();
        assert!(connection.pending().len() > 200_000);
    }

    #[test]
    fn resets_disconnects_and_goaway_are_reported_as_errors() {
        let mut connection = Connection::new("h", false);
        let mut told = Vec::new();
        for _ in 0..2 {
            connection.open(0, "/a/b", &framed(b""), true);
        }
        let mut reset = Vec::new();
        frame::put_reset(&mut reset, 1);
        let mut sink = |_, event: Event<'_>| told.push(format!("{event:?}"));
        connection.receive(&reset, &mut sink).unwrap();
        connection.fail("cut", &mut sink);
        let expected = ["Ended(Err(Reset(8)))", "Ended(Err(Disconnected(\"cut\")))"];
        assert_eq!(told, expected);
        let mut away = Vec::new();
        frame::put_header(&mut away, 8, frame::GOAWAY, 0, 0);
        away.extend_from_slice(&[0; 8]);
        assert!(connection.receive(&away, &mut |_, _| ()).is_err());
    }
}

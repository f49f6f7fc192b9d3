//! A minimal SPDY/3.1 client for kubelet streams.
//!
//! Headers form a zlib stream, which may consist of stored blocks, so neither compression nor
//! SPDY's dictionary is needed. The server's headers are not needed and are skipped.

use bytes::{BufMut as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// Largest chunk that is read or written at once.
pub(super) const PIECE_BYTES_MAX: usize = 32 * 1024;
const SYN_STREAM: u16 = 1;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
/// The flag that half-closes a stream.
const FLAG_FIN: u8 = 1;
/// An empty stored block: zlib's sync flush.
const FLUSH: [u8; 5] = [0, 0, 0, 0xff, 0xff];

/// Writes the frames of a client.
#[derive(Debug, Default)]
pub(super) struct Encoder {
    streams: u32,
}

/// A frame from the server.
#[derive(Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Event {
    /// Data of a stream, maybe the last.
    Data { stream: u32, bytes: Bytes, is_last: bool },
    /// A stream was reset.
    Reset { stream: u32 },
    /// A ping, which must be echoed.
    Ping([u8; 12]),
}

impl Encoder {
    /// Opens a stream with headers, whose names are in lower case. Gives its number and the frame.
    pub(super) fn open(&mut self, headers: &[(&str, &str)]) -> (u32, Bytes) {
        let mut block = BytesMut::new();
        block.put_u32(headers.len() as u32);
        for text in headers.iter().flat_map(|(name, value)| [name, value]) {
            block.put_u32(text.len() as u32);
            block.put_slice(text.as_bytes());
        }
        let is_first = self.streams == 0;
        self.streams += 1;
        // Streams that a client opens have odd numbers.
        let stream = self.streams * 2 - 1;
        let mut body = BytesMut::new();
        body.put_u32(stream);
        body.put_u32(0);
        body.put_u16(0);
        if is_first {
            body.put_slice(&[0x78, 0x01]);
        }
        let length = block.len() as u16;
        body.put_u8(0);
        body.put_u16_le(length);
        body.put_u16_le(!length);
        body.put_slice(&block);
        body.put_slice(&FLUSH);
        let mut frame = BytesMut::with_capacity(8 + body.len());
        frame.put_u16(0x8003);
        frame.put_u16(SYN_STREAM);
        frame.put_u32(body.len() as u32);
        frame.put_slice(&body);
        (stream, frame.freeze())
    }
}

/// A frame of data, of at most [`PIECE_BYTES_MAX`].
pub(super) fn data(stream: u32, bytes: &[u8], is_last: bool) -> Bytes {
    let mut frame = BytesMut::with_capacity(8 + bytes.len());
    frame.put_u32(stream);
    frame.put_u32(u32::from(if is_last { FLAG_FIN } else { 0 }) << 24 | bytes.len() as u32);
    frame.put_slice(bytes);
    frame.freeze()
}

/// Reads the frames of a server.
#[derive(Debug)]
pub struct Decoder<R> {
    reader: R,
    /// The data frame that is being read: its stream, the bytes that are missing, whether it is the last.
    open: Option<(u32, usize, bool)>,
}

impl<R: AsyncRead + Unpin> Decoder<R> {
    /// Reads from the start of a connection.
    pub fn new(reader: R) -> Self {
        Self { reader, open: None }
    }

    /// The next event. The end of the connection is an error.
    pub async fn next(&mut self) -> std::io::Result<Event> {
        loop {
            if let Some((stream, missing, is_last)) = self.open.take() {
                return self.piece(stream, missing, is_last).await;
            }
            let mut head = [0; 8];
            self.reader.read_exact(&mut head).await?;
            let [a, b, c, d, flags, length @ ..] = head;
            let length = u32::from_be_bytes([0, length[0], length[1], length[2]]) as usize;
            if a & 0x80 == 0 {
                let stream = u32::from_be_bytes([a, b, c, d]);
                self.open = Some((stream, length, flags & FLAG_FIN != 0));
                continue;
            }
            match (u16::from_be_bytes([c, d]), length) {
                (RST_STREAM, 8) => {
                    let stream = self.reader.read_u32().await? & !(1 << 31);
                    self.reader.read_u32().await?;
                    return Ok(Event::Reset { stream });
                }
                (PING, 4) => {
                    let mut frame = [0; 12];
                    frame[..8].copy_from_slice(&head);
                    self.reader.read_exact(&mut frame[8..]).await?;
                    return Ok(Event::Ping(frame));
                }
                _ => self.skip(length).await?,
            }
        }
    }

    async fn piece(
        &mut self,
        stream: u32,
        missing: usize,
        is_last: bool,
    ) -> std::io::Result<Event> {
        let mut bytes = vec![0; missing.min(PIECE_BYTES_MAX)];
        self.reader.read_exact(&mut bytes).await?;
        let missing = missing - bytes.len();
        if missing > 0 {
            self.open = Some((stream, missing, is_last));
        }
        Ok(Event::Data { stream, bytes: bytes.into(), is_last: is_last && missing == 0 })
    }

    async fn skip(&mut self, length: usize) -> std::io::Result<()> {
        let mut rest = (&mut self.reader).take(length as u64);
        tokio::io::copy(&mut rest, &mut tokio::io::sink()).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn headers_are_one_zlib_stream_over_all_frames() {
        let mut encoder = Encoder::default();
        let (first, one) = encoder.open(&[("streamtype", "error")]);
        let (second, two) = encoder.open(&[("streamtype", "stdin"), ("x", "")]);
        assert_eq!((first, second), (1, 3));
        assert_eq!(&one[..12], [0x80, 3, 0, 1, 0, 0, 0, one.len() as u8 - 8, 0, 0, 0, 1]);
        let blocks = [&one[18..], &two[18..]].concat();
        let want = [
            &b"\0\0\0\x01\0\0\0\x0astreamtype\0\0\0\x05error"[..],
            b"\0\0\0\x02\0\0\0\x0astreamtype\0\0\0\x05stdin\0\0\0\x01x\0\0\0\0",
        ]
        .concat();
        let mut plain = vec![0; want.len()];
        flate2::read::ZlibDecoder::new(&blocks[..]).read_exact(&mut plain).unwrap();
        assert_eq!(plain, want);
    }

    async fn events(bytes: &[u8]) -> Vec<Event> {
        let mut decoder = Decoder::new(bytes);
        let mut all = Vec::new();
        while let Ok(event) = decoder.next().await {
            all.push(event);
        }
        all
    }

    #[tokio::test]
    async fn what_a_server_says_is_read_in_bounded_pieces() {
        let reply = [0x80, 3, 0, 2, 0, 0, 0, 6, 0, 0, 0, 1, 9, 9];
        let large = vec![7; PIECE_BYTES_MAX + 1];
        let ping = [0x80, 3, 0, 6, 0, 0, 0, 4, 0, 0, 0, 2];
        let reset = [0x80, 3, 0, 3, 0, 0, 0, 8, 0, 0, 0, 5, 0, 0, 0, 5];
        let received =
            [&reply[..], &data(3, &large, true), &data(1, b"", true), &ping, &reset].concat();
        let piece = |bytes: &[u8], stream, is_last| Event::Data {
            stream,
            bytes: Bytes::copy_from_slice(bytes),
            is_last,
        };
        let want = [
            piece(&large[1..], 3, false),
            piece(&[7], 3, true),
            piece(b"", 1, true),
            Event::Ping(ping),
            Event::Reset { stream: 5 },
        ];
        assert_eq!(events(&received).await, want);
        assert_eq!(events(&received[..20]).await, []);
    }
}

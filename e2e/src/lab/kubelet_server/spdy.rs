// SPDX-License-Identifier: Apache-2.0
//! The server side of SPDY/3.1, as far as Kubernetes uses it between API server and kubelet: the client opens streams, each
//! with headers, and both sides send data. Kubernetes' implementation has no flow control, so neither has this one.

use std::collections::{BTreeMap, HashMap};

use anyhow::{Context as _, Result, ensure};
use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;

const CONTROL: u32 = 0x8003_0000;
const SYN_STREAM: u32 = CONTROL | 1;
const SYN_REPLY: u32 = CONTROL | 2;
const RST_STREAM: u32 = CONTROL | 3;
const PING: u32 = CONTROL | 6;
const FIN: u8 = 1;
/// Frames queued for the connection, and for each stream.
const QUEUE_CAPACITY: usize = 16;
const MAX_STREAMS: usize = 1024;
const MAX_HEADER_BYTES: usize = 16 * 1024;
const CHUNK_SIZE: usize = 32 * 1024;

/// The header compression dictionary (SPDY/3.1, section 2.6.10.1): these words, each length-prefixed, then the text.
const DICTIONARY_WORDS: &str = "options,head,post,put,delete,trace,accept,accept-charset,accept-encoding,accept-language,\
    accept-ranges,age,allow,authorization,cache-control,connection,content-base,content-encoding,content-language,\
    content-length,content-location,content-md5,content-range,content-type,date,etag,expect,expires,from,host,if-match,\
    if-modified-since,if-none-match,if-range,if-unmodified-since,last-modified,location,max-forwards,pragma,\
    proxy-authenticate,proxy-authorization,range,referer,retry-after,server,te,trailer,transfer-encoding,upgrade,\
    user-agent,vary,via,warning,www-authenticate,method,get,status,200 OK,version,HTTP/1.1,url,public,set-cookie,\
    keep-alive,origin";
const DICTIONARY_TEXT: &str = "100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505\
    203 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized403 Forbidden\
    404 Not Found500 Internal Server Error501 Not Implemented503 Service UnavailableJan Feb Mar Apr May Jun Jul Aug Sept \
    Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMTchunked,text/html,image/png,image/jpg,image/gif,\
    application/xml,application/xhtml+xml,text/plain,text/javascript,publicprivatemax-age=gzip,deflate,sdchcharset=utf-8\
    charset=iso-8859-1,utf-,*,enq=0.";

/// A connection. It closes when this and all its streams are dropped.
pub(super) struct Session {
    streams: mpsc::Receiver<Stream>,
    _frames: mpsc::Sender<Vec<u8>>,
}

/// A stream that the client has opened.
pub(super) struct Stream {
    headers: BTreeMap<String, String>,
    pub(super) input: RecvHalf,
    pub(super) output: SendHalf,
}

/// The receiving half of a stream.
pub(super) struct RecvHalf(mpsc::Receiver<Vec<u8>>);

/// The sending half of a stream.
pub(super) struct SendHalf {
    id: u32,
    frames: mpsc::Sender<Vec<u8>>,
}

impl Session {
    pub(super) fn new(connection: impl AsyncRead + AsyncWrite + 'static) -> Self {
        let (reader, mut writer) = tokio::io::split(connection);
        let (frames, mut queued) = mpsc::channel::<Vec<u8>>(QUEUE_CAPACITY);
        let (opened, streams) = mpsc::channel(QUEUE_CAPACITY);
        tokio::task::spawn_local(read_frames(reader, frames.downgrade(), opened));
        tokio::task::spawn_local(async move {
            while let Some(frame) = queued.recv().await {
                writer.write_all(&frame).await?;
                writer.flush().await?;
            }
            writer.shutdown().await
        });
        Self {
            streams,
            _frames: frames,
        }
    }

    /// The next stream. `None` once the client has closed the connection, or after a protocol error.
    pub(super) async fn accept(&mut self) -> Option<Stream> {
        self.streams.recv().await
    }
}

impl Stream {
    /// A header by its lowercase name; empty if there is none.
    pub(super) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }
}

impl RecvHalf {
    pub(super) async fn next(&mut self) -> Option<Vec<u8>> {
        self.0.recv().await
    }

    /// Copies until the client ends the stream, and closes the writer.
    pub(super) async fn copy_to(mut self, mut writer: impl AsyncWrite + Unpin) {
        while let Some(data) = self.next().await {
            if writer.write_all(&data).await.is_err() {
                return;
            }
        }
        let _closed_already = writer.shutdown().await;
    }
}

impl SendHalf {
    /// Sends the last data of the stream.
    pub(super) async fn finish(self, data: &[u8]) {
        let _client_gone = self.frames.send(frame(self.id, FIN, data)).await;
    }

    /// Copies until the reader ends, and ends the stream.
    pub(super) async fn copy_from(self, mut reader: impl AsyncRead + Unpin) {
        let mut buffer = vec![0; CHUNK_SIZE];
        while let Ok(length @ 1..) = reader.read(&mut buffer).await {
            if self
                .frames
                .send(frame(self.id, 0, &buffer[..length]))
                .await
                .is_err()
            {
                return;
            }
        }
        self.finish(&[]).await;
    }
}

/// Encodes a frame. `head` is the stream id of a data frame, or the type of a control frame.
fn frame(head: u32, flags: u8, payload: &[u8]) -> Vec<u8> {
    let [.., high, middle, low] = payload.len().to_be_bytes();
    [
        &head.to_be_bytes()[..],
        &[flags, high, middle, low],
        payload,
    ]
    .concat()
}

async fn read_frames(
    mut reader: impl AsyncRead + Unpin,
    frames: mpsc::WeakSender<Vec<u8>>,
    opened: mpsc::Sender<Stream>,
) -> Result<()> {
    let mut inflater = Inflater::new()?;
    let mut deflater = Compress::new(Compression::none(), true);
    let mut inputs: HashMap<u32, mpsc::Sender<Vec<u8>>> = HashMap::new();
    loop {
        let head = reader.read_u32().await?;
        let [flags, high, middle, low] = reader.read_u32().await?.to_be_bytes();
        let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]).try_into()?];
        reader.read_exact(&mut payload).await?;
        let frames = frames.upgrade().context("the session has ended")?;
        let id = match head {
            SYN_STREAM | RST_STREAM => take_u32(&mut &payload[..])?,
            _ => head,
        };
        match head {
            SYN_STREAM => {
                inputs.retain(|_, input| !input.is_closed());
                ensure!(inputs.len() < MAX_STREAMS, "too many streams");
                let headers = inflater.headers(payload.get(10..).context("a short SYN_STREAM")?)?;
                let mut reply = Vec::with_capacity(64);
                reply.extend(id.to_be_bytes());
                deflater.compress_vec(&0_u32.to_be_bytes(), &mut reply, FlushCompress::Sync)?;
                frames.send(frame(SYN_REPLY, 0, &reply)).await?;
                let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
                inputs.insert(id, sender);
                let (input, output) = (RecvHalf(receiver), SendHalf { id, frames });
                let stream = Stream {
                    headers,
                    input,
                    output,
                };
                opened
                    .send(stream)
                    .await
                    .ok()
                    .context("the session has ended")?;
            }
            PING => frames.send(frame(PING, 0, &payload)).await?,
            _ => {
                if let Some(input) = inputs.get(&head).filter(|_| !payload.is_empty()) {
                    let _stdin_closed = input.send(payload).await;
                }
            }
        }
        if head == RST_STREAM || flags & FIN != 0 {
            inputs.remove(&id);
        }
    }
}

fn take_u32(bytes: &mut &[u8]) -> Result<u32> {
    let (prefix, rest) = bytes.split_first_chunk().context("a truncated frame")?;
    *bytes = rest;
    Ok(u32::from_be_bytes(*prefix))
}

/// Decompresses the header blocks of one connection, which form one zlib stream.
struct Inflater {
    stream: Decompress,
    /// The length of the zlib header and the dictionary's id, until they are skipped.
    prefix: usize,
}

impl Inflater {
    /// flate2 takes no preset dictionary, so a raw deflate stream first reads it as a stored block.
    fn new() -> Result<Self> {
        let mut dictionary = Vec::new();
        for word in DICTIONARY_WORDS.split(',') {
            dictionary.extend(u32::try_from(word.len())?.to_be_bytes());
            dictionary.extend(word.bytes());
        }
        dictionary.extend(DICTIONARY_TEXT.bytes());
        let length = u16::try_from(dictionary.len())?;
        let block = [
            &[0][..],
            &length.to_le_bytes(),
            &(!length).to_le_bytes(),
            &dictionary,
        ];
        let mut stream = Decompress::new(false);
        let mut ignored = Vec::with_capacity(MAX_HEADER_BYTES);
        stream.decompress_vec(&block.concat(), &mut ignored, FlushDecompress::Sync)?;
        Ok(Self { stream, prefix: 6 })
    }

    fn headers(&mut self, block: &[u8]) -> Result<BTreeMap<String, String>> {
        let block = block
            .get(std::mem::take(&mut self.prefix)..)
            .context("no zlib header")?;
        let mut plain = Vec::with_capacity(MAX_HEADER_BYTES);
        self.stream
            .decompress_vec(block, &mut plain, FlushDecompress::Sync)?;
        let mut rest = &plain[..];
        let count = take_u32(&mut rest)?;
        let mut text = || -> Result<String> {
            let length = take_u32(&mut rest)?.try_into()?;
            let text = rest.split_off(..length).context("a truncated header")?;
            Ok(String::from_utf8_lossy(text).into_owned())
        };
        (0..count).map(|_| Ok((text()?, text()?))).collect()
    }
}

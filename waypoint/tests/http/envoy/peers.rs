// SPDX-License-Identifier: Apache-2.0
//! Scripted clients and servers for the comparison with Envoy. HTTP/1 is written and parsed by hand, so that no library
//! repairs what a proxy sent.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use parking_lot::Mutex;
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite,
    AsyncWriteExt as _, BufReader,
};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Version {
    Http10,
    Http11,
    Http2,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Framing {
    NoBody,
    Length,
    /// Chunks in HTTP/1, and no `content-length` in HTTP/2.
    Streamed,
    Trailers,
    /// Without a `trailer` header.
    UnannouncedTrailers,
}

/// The server's scripted behavior.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Behavior {
    Respond(u16, Framing),
    /// HTTP/1 only: the body ends with the connection.
    CloseDelimited,
    /// HTTP/1 only: chunks, and a `content-length` that is too small.
    StaleLength,
    /// Responds with 413 to a request whose body never ends.
    RespondEarly,
    AbortBeforeHeaders,
    AbortInBody,
    /// Never responds, and the client disconnects.
    Hang,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Scenario {
    pub(super) client: Version,
    pub(super) server: Version,
    pub(super) method: &'static str,
    pub(super) target: &'static str,
    pub(super) framing: Framing,
    /// The size of each body, in bytes.
    pub(super) size: usize,
    pub(super) behavior: Behavior,
}

/// A message as its receiver saw it.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Message {
    /// Method and target, or status.
    pub(super) start: String,
    /// `cookie`, `set-cookie` and `x-kept`, sorted by name.
    pub(super) headers: Vec<String>,
    /// Size and hash.
    pub(super) body: (usize, u64),
    pub(super) trailers: Vec<String>,
    pub(super) is_complete: bool,
}

impl Message {
    fn set_headers(&mut self, mut lines: Vec<String>) {
        let compared = ["cookie:", "set-cookie:", "x-kept:"];
        lines.retain(|line| compared.iter().any(|name| line.starts_with(name)));
        lines.sort();
        self.headers = lines;
    }

    fn set_body(&mut self, body: &[u8]) {
        self.body = (body.len(), xxhash_rust::xxh64::xxh64(body, 0));
    }
}

/// One execution of a scenario through one proxy.
pub(super) struct ScenarioRun {
    scenario: Scenario,
    pub(super) requests: Mutex<Vec<Message>>,
    request_seen: Notify,
    headers_seen: Notify,
    cancelled: Notify,
}

/// The run that the servers take part in.
pub(super) type CurrentRun = Arc<Mutex<Option<Arc<ScenarioRun>>>>;

const REQUEST_HEADERS: [(&str, &str); 3] =
    [("cookie", "a=1"), ("x-kept", "1, 2"), ("te", "trailers")];
const RESPONSE_HEADERS: [(&str, &str); 2] = [("set-cookie", "a=1"), ("set-cookie", "b=2")];

impl ScenarioRun {
    pub(super) fn new(scenario: Scenario) -> Arc<Self> {
        Arc::new(Self {
            scenario,
            requests: Mutex::default(),
            request_seen: Notify::new(),
            headers_seen: Notify::new(),
            cancelled: Notify::new(),
        })
    }

    fn body(&self) -> String {
        ('a'..='z').cycle().take(self.scenario.size).collect()
    }

    fn received(&self, request: Message) {
        self.requests.lock().push(request);
        self.request_seen.notify_one();
    }

    /// Plays the client. With [`Behavior::Hang`], returns once the server has noticed the disconnect.
    pub(super) async fn request(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Message {
        match self.scenario.client {
            Version::Http2 => self.request_http2(stream).await,
            _ => self.request_http1(stream).await,
        }
    }

    async fn request_http1(&self, stream: impl AsyncRead + AsyncWrite + Unpin) -> Message {
        let Scenario {
            client,
            method,
            target,
            framing,
            behavior,
            ..
        } = self.scenario;
        let minor = u8::from(client == Version::Http11);
        let start = format!("{method} {target} HTTP/1.{minor}\r\nhost: app");
        let (head, body) = self.encode(&start, &REQUEST_HEADERS, framing);
        let sent = if behavior == Behavior::RespondEarly {
            head
        } else {
            head + &body
        };
        let mut stream = BufReader::new(stream);
        stream.write_all(sent.as_bytes()).await.unwrap();
        let mut response = Message::default();
        if behavior == Behavior::Hang {
            self.request_seen.notified().await;
            stream.shutdown().await.unwrap();
            self.cancelled.notified().await;
            return response;
        }
        let Some((start, headers)) = read_head(&mut stream).await else {
            return response;
        };
        self.headers_seen.notify_one();
        response.start = start[9..12].to_owned();
        let has_body = method != "HEAD" && !matches!(&*response.start, "204" | "304");
        let lines = if has_body { &headers[..] } else { &[] };
        read_body(&mut stream, lines, &mut response).await;
        if has_body && declared_framing(lines) == Framing::NoBody {
            let mut body = Vec::new();
            response.is_complete = stream.read_to_end(&mut body).await.is_ok();
            response.set_body(&body);
        }
        response.set_headers(headers);
        response
    }

    async fn request_http2(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Message {
        let Scenario {
            method,
            target,
            framing,
            behavior,
            ..
        } = self.scenario;
        let (client, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        let mut request = Request::builder()
            .method(method)
            .uri(format!("http://app{target}"));
        for (name, value) in self.fields(&REQUEST_HEADERS, framing) {
            request = request.header(name, value);
        }
        let request = request.header("cookie", "b=2").body(()).unwrap();
        let mut client = client.ready().await.unwrap();
        let (responding, mut sending) = client
            .send_request(request, framing == Framing::NoBody)
            .unwrap();
        if behavior != Behavior::RespondEarly {
            self.send_frames(&mut sending, framing);
        }
        let mut message = Message::default();
        if behavior == Behavior::Hang {
            self.request_seen.notified().await;
            sending.send_reset(h2::Reason::CANCEL);
            self.cancelled.notified().await;
        } else if let Ok(mut response) = responding.await {
            self.headers_seen.notify_one();
            message.start = response.status().as_str().to_owned();
            message.set_headers(lines(response.headers()));
            read_frames(response.body_mut(), &mut message).await;
        }
        message
    }

    /// These headers, and those that both versions use for the framing.
    fn fields(
        &self,
        headers: &[(&'static str, &str)],
        framing: Framing,
    ) -> Vec<(&'static str, String)> {
        let framing = match framing {
            Framing::Length => Some(("content-length", self.scenario.size.to_string())),
            Framing::Trailers => Some(("trailer", "x-sum".to_owned())),
            _ => None,
        };
        let headers = headers
            .iter()
            .map(|(name, value)| (*name, (*value).to_owned()));
        headers.chain(framing).collect()
    }

    /// The head and the body of an HTTP/1 message.
    fn encode(
        &self,
        start: &str,
        headers: &[(&'static str, &str)],
        framing: Framing,
    ) -> (String, String) {
        let fields = self.fields(headers, framing).into_iter();
        let fields: Vec<_> = fields
            .map(|(name, value)| format!("{name}: {value}\r\n"))
            .collect();
        let (head, body) = (format!("{start}\r\n{}", fields.concat()), self.body());
        let trailers = match framing {
            Framing::NoBody => return (head + "\r\n", String::new()),
            Framing::Length => return (head + "\r\n", body),
            Framing::Streamed => "",
            Framing::Trailers | Framing::UnannouncedTrailers => "x-sum: 7\r\n",
        };
        let chunks = format!("{:x}\r\n{body}\r\n0\r\n{trailers}\r\n", body.len());
        (head + "transfer-encoding: chunked\r\n\r\n", chunks)
    }

    /// A peer that has reset the stream gets nothing, which the comparison shows.
    fn send_frames(&self, stream: &mut h2::SendStream<Bytes>, framing: Framing) {
        let trailers = HeaderMap::from_iter([("x-sum".parse().unwrap(), 7.into())]);
        let _ = match framing {
            Framing::NoBody => Ok(()),
            Framing::Length | Framing::Streamed => stream.send_data(self.body().into(), true),
            Framing::Trailers | Framing::UnannouncedTrailers => stream
                .send_data(self.body().into(), false)
                .and_then(|()| stream.send_trailers(trailers)),
        };
    }

    /// Returns whether the connection stays open.
    async fn respond_http1(
        &self,
        socket: &mut BufReader<TcpStream>,
        start: &str,
        headers: Vec<String>,
    ) -> bool {
        let Scenario {
            method, behavior, ..
        } = self.scenario;
        let mut request = Message {
            start: start.rsplit_once(' ').unwrap().0.to_owned(),
            ..Message::default()
        };
        if behavior != Behavior::RespondEarly {
            read_body(socket, &headers, &mut request).await;
        }
        request.set_headers(headers);
        self.received(request);
        let encode = |status: u16, framing| {
            self.encode(&format!("HTTP/1.1 {status} X"), &RESPONSE_HEADERS, framing)
        };
        let (head, body) = match behavior {
            Behavior::Respond(status, framing) => encode(status, framing),
            Behavior::RespondEarly => encode(413, Framing::Length),
            Behavior::CloseDelimited => (encode(200, Framing::NoBody).0, self.body()),
            Behavior::StaleLength => self.encode(
                "HTTP/1.1 200 X",
                &[("content-length", "0")],
                Framing::Streamed,
            ),
            Behavior::AbortInBody => (encode(200, Framing::Streamed).0, "1\r\nx\r\n".to_owned()),
            Behavior::AbortBeforeHeaders => return false,
            Behavior::Hang => Default::default(),
        };
        let sent = if method == "HEAD" { head } else { head + &body };
        // A proxy may reject the response before it is written.
        let _ = socket.write_all(sent.as_bytes()).await;
        match behavior {
            Behavior::Respond(..) => return true,
            Behavior::AbortInBody => self.headers_seen.notified().await,
            Behavior::CloseDelimited if method == "HEAD" => return true,
            Behavior::CloseDelimited => {}
            Behavior::StaleLength => return true,
            _ => {
                let _ = socket.read_to_end(&mut Vec::new()).await;
                self.cancelled.notify_one();
            }
        }
        false
    }

    async fn respond_http2(
        &self,
        mut request: Request<h2::RecvStream>,
        mut respond: h2::server::SendResponse<Bytes>,
    ) {
        let Scenario {
            method, behavior, ..
        } = self.scenario;
        let mut message = Message {
            start: format!(
                "{} {}",
                request.method(),
                request.uri().path_and_query().unwrap()
            ),
            ..Message::default()
        };
        if behavior != Behavior::RespondEarly {
            read_frames(request.body_mut(), &mut message).await;
        }
        // A proxy may split cookies again for HTTP/2.
        let cookies = request.headers().get_all("cookie").iter();
        let cookies: Vec<_> = cookies.map(|value| value.to_str().unwrap()).collect();
        let cookies = cookies.join("; ").parse().unwrap();
        request.headers_mut().insert("cookie", cookies);
        message.set_headers(lines(request.headers()));
        self.received(message);
        let (status, framing) = match behavior {
            Behavior::Respond(status, framing) => (status, framing),
            Behavior::RespondEarly => (413, Framing::Length),
            Behavior::AbortInBody => (200, Framing::Streamed),
            Behavior::AbortBeforeHeaders => return respond.send_reset(h2::Reason::INTERNAL_ERROR),
            Behavior::Hang => {
                let _ = std::future::poll_fn(|cx| respond.poll_reset(cx)).await;
                return self.cancelled.notify_one();
            }
            Behavior::CloseDelimited | Behavior::StaleLength => panic!("only for HTTP/1"),
        };
        let mut response = Response::builder().status(status);
        for (name, value) in self.fields(&RESPONSE_HEADERS, framing) {
            response = response.header(name, value);
        }
        let framing = if method == "HEAD" {
            Framing::NoBody
        } else {
            framing
        };
        let sending = respond.send_response(response.body(()).unwrap(), framing == Framing::NoBody);
        let mut sending = sending.unwrap();
        if behavior == Behavior::AbortInBody {
            sending.send_data("x".into(), false).unwrap();
            self.headers_seen.notified().await;
            return sending.send_reset(h2::Reason::INTERNAL_ERROR);
        }
        self.send_frames(&mut sending, framing);
        if behavior == Behavior::RespondEarly {
            // Dropping the request now would reset the stream.
            read_frames(request.body_mut(), &mut Message::default()).await;
        }
    }
}

/// Starts a server that plays its part in whichever run is current.
pub(super) async fn server(version: Version, current: &CurrentRun) -> SocketAddr {
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let (address, current) = (listener.local_addr().unwrap(), Arc::clone(current));
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            socket.set_nodelay(true).unwrap();
            tokio::spawn(serve(version, socket, Arc::clone(&current)));
        }
    });
    address
}

async fn serve(version: Version, socket: TcpStream, current: CurrentRun) {
    let run = || current.lock().clone().unwrap();
    if version == Version::Http2 {
        let mut connection = h2::server::handshake(socket).await.unwrap();
        while let Some(Ok((request, respond))) = connection.accept().await {
            let run = run();
            tokio::spawn(async move { run.respond_http2(request, respond).await });
        }
        return;
    }
    let mut socket = BufReader::new(socket);
    while let Some((start, headers)) = read_head(&mut socket).await {
        if !run().respond_http1(&mut socket, &start, headers).await {
            return;
        }
    }
}

fn lines(headers: &HeaderMap) -> Vec<String> {
    let line =
        |(name, value): (_, &http::HeaderValue)| format!("{name}: {}", value.to_str().unwrap());
    headers.iter().map(line).collect()
}

async fn read_frames(stream: &mut h2::RecvStream, message: &mut Message) {
    let mut body = Vec::new();
    let reading = async {
        while let Some(data) = stream.data().await {
            let data = data?;
            body.extend_from_slice(&data);
            stream.flow_control().release_capacity(data.len())?;
        }
        stream.trailers().await
    };
    if let Ok(trailers) = reading.await {
        message.trailers = lines(&trailers.unwrap_or_default());
        message.is_complete = true;
        message.set_body(&body);
    }
}

async fn read_line(stream: &mut (impl AsyncBufRead + Unpin)) -> Option<String> {
    let mut line = String::new();
    stream.read_line(&mut line).await.ok()?;
    line.strip_suffix("\r\n").map(str::to_owned)
}

/// Up to the empty line, in lower case.
async fn read_fields(stream: &mut (impl AsyncBufRead + Unpin)) -> Option<Vec<String>> {
    let mut fields = Vec::new();
    loop {
        match read_line(stream).await? {
            line if line.is_empty() => return Some(fields),
            line => fields.push(line.to_lowercase()),
        }
    }
}

async fn read_head(stream: &mut (impl AsyncBufRead + Unpin)) -> Option<(String, Vec<String>)> {
    Some((read_line(stream).await?, read_fields(stream).await?))
}

fn content_length(headers: &[String]) -> Option<usize> {
    headers
        .iter()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok())
}

fn declared_framing(headers: &[String]) -> Framing {
    let is_chunked = headers
        .iter()
        .any(|line| line == "transfer-encoding: chunked");
    match (is_chunked, content_length(headers)) {
        (true, Some(_)) => panic!("a proxy sent two framings: {headers:?}"),
        (true, None) => Framing::Streamed,
        (false, Some(_)) => Framing::Length,
        (false, None) => Framing::NoBody,
    }
}

async fn read_body(
    stream: &mut (impl AsyncBufRead + Unpin),
    headers: &[String],
    message: &mut Message,
) {
    let mut body = vec![0; content_length(headers).unwrap_or(0)];
    let reading = async {
        if declared_framing(headers) != Framing::Streamed {
            return stream.read_exact(&mut body).await.ok().map(|_| Vec::new());
        }
        loop {
            let size = usize::from_str_radix(&read_line(stream).await?, 16).unwrap();
            if size == 0 {
                return read_fields(stream).await;
            }
            let mut chunk = vec![0; size + 2];
            stream.read_exact(&mut chunk).await.ok()?;
            body.extend_from_slice(&chunk[..size]);
        }
    };
    if let Some(trailers) = reading.await {
        message.trailers = trailers;
        message.is_complete = true;
        message.set_body(&body);
    }
}

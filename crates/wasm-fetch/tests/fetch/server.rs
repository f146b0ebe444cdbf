// SPDX-License-Identifier: Apache-2.0
//! An HTTP server on loopback that answers from a table and records its requests.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::PrivateKeyDer;
use rustls::{RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

#[derive(Clone)]
pub(crate) enum Answer {
    /// A status, header lines and a body.
    Full(u16, String, Vec<u8>),
    Endless,
    Silent,
}

pub(crate) fn ok(body: impl Into<Vec<u8>>) -> Answer {
    Answer::Full(200, String::new(), body.into())
}

pub(crate) fn status(code: u16) -> Answer {
    Answer::Full(code, String::new(), b"hush".into())
}

pub(crate) fn redirect(location: &str) -> Answer {
    Answer::Full(307, format!("location: {location}\r\n"), Vec::new())
}

#[derive(Default)]
struct State {
    /// By target. The last answer repeats.
    answers: HashMap<String, VecDeque<Answer>>,
    /// The required `Authorization`, and the challenge without it.
    login: Option<(String, String)>,
    /// The target and the `Authorization` of each request.
    requests: Vec<(String, String)>,
}

pub(crate) struct Server {
    pub(crate) host: String,
    /// Trusts this server, if it has TLS.
    pub(crate) roots: RootCertStore,
    scheme: &'static str,
    state: Arc<Mutex<State>>,
}

impl Server {
    pub(crate) async fn plain() -> Self {
        Self::start("http", "127.0.0.1").await
    }

    pub(crate) async fn tls() -> Self {
        Self::start("https", "127.0.0.1").await
    }

    pub(crate) async fn start(scheme: &'static str, ip: &str) -> Self {
        let listener = TcpListener::bind((ip, 0)).await.unwrap();
        let identity = rcgen::generate_simple_self_signed([ip.to_owned()]).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(identity.cert.der().clone()).unwrap();
        let key = PrivateKeyDer::try_from(identity.signing_key.serialize_der()).unwrap();
        let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
        let config = config.with_single_cert(vec![identity.cert.into()], key);
        let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
        let server = Self {
            host: listener.local_addr().unwrap().to_string(),
            roots,
            scheme,
            state: Arc::default(),
        };
        let state = Arc::clone(&server.state);
        tokio::spawn(async move {
            loop {
                let (socket, _) = listener.accept().await.unwrap();
                let (state, acceptor) = (Arc::clone(&state), acceptor.clone());
                tokio::spawn(async move {
                    match scheme {
                        "https" => serve(acceptor.accept(socket).await?, &state).await,
                        _ => serve(socket, &state).await,
                    }
                });
            }
        });
        server
    }

    /// Sets the successive answers for a target, and returns its URL.
    pub(crate) fn put(&self, target: &str, answers: impl Into<VecDeque<Answer>>) -> String {
        let mut state = self.state.lock();
        state.answers.insert(target.to_owned(), answers.into());
        format!("{}://{}{target}", self.scheme, self.host)
    }

    pub(crate) fn require(&self, authorization: &str, challenge: &str) {
        self.state.lock().login = Some((authorization.to_owned(), challenge.to_owned()));
    }

    /// The requests since the last call.
    pub(crate) fn take_requests(&self) -> Vec<(String, String)> {
        std::mem::take(&mut self.state.lock().requests)
    }
}

async fn serve(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    state: &Mutex<State>,
) -> std::io::Result<()> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await?.into());
        if !head.starts_with(['G', 'P']) {
            return stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
        }
    }

    // A form counts as a part of the target.
    if let Some(length) = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "))
    {
        let mut form = vec![0; length.parse().unwrap()];
        stream.read_exact(&mut form).await?;
        head = head.replacen(" HTTP/", &format!("#{} HTTP/", form.escape_ascii()), 1);
    }
    let answer = answer(&head, &mut state.lock());
    match answer {
        Answer::Full(code, headers, body) => {
            let length = body.len();
            let head = format!("HTTP/1.1 {code} \r\n{headers}content-length: {length}\r\n\r\n");
            stream.write_all(&[head.as_bytes(), &body].concat()).await?;
            stream.shutdown().await
        }
        Answer::Endless => {
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
            loop {
                stream.write_all(&[0; 4096]).await?;
            }
        }
        Answer::Silent => std::future::pending().await,
    }
}

fn answer(head: &str, state: &mut State) -> Answer {
    let target = head.split(' ').nth(1).unwrap();
    let authorization = head.lines().find_map(|l| l.strip_prefix("authorization: "));
    let authorization = authorization.unwrap_or_default();
    state.requests.push((target.into(), authorization.into()));
    if let Some((required, challenge)) = &state.login
        && required != authorization
    {
        let header = format!("www-authenticate: {challenge}\r\n");
        return Answer::Full(401, header, Vec::new());
    }
    match state.answers.get_mut(target) {
        Some(answers) if answers.len() > 1 => answers.pop_front().unwrap(),
        Some(answers) => answers[0].clone(),
        None => status(404),
    }
}

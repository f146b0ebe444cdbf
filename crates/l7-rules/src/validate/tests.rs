// SPDX-License-Identifier: Apache-2.0
use super::*;

/// A request parsed from text: a request line such as `GET / HTTP/1.1`, then one header per line.
struct Message {
    method: Method,
    version: Version,
    uri: Uri,
    headers: HeaderMap,
}

fn message(text: &str) -> Message {
    let mut lines = text.lines().map(str::trim);
    let mut first = lines.next().unwrap().split(' ');
    let mut next = || first.next().unwrap();
    let (method, uri, version) = (next(), next(), next());
    let mut headers = HeaderMap::new();
    for line in lines {
        let (name, value) = header(line);
        headers.append(name, value);
    }
    Message {
        method: method.parse().unwrap(),
        uri: uri.parse().unwrap(),
        version: match version {
            "HTTP/1.0" => Version::HTTP_10,
            "HTTP/2" => Version::HTTP_2,
            _ => Version::HTTP_11,
        },
        headers,
    }
}

fn header(line: &str) -> (HeaderName, HeaderValue) {
    let (name, value) = line
        .split_once(": ")
        .unwrap_or((line.trim_end_matches(':'), ""));
    (name.parse().unwrap(), value.parse().unwrap())
}

/// Asserts the authority, path and query of a request, or its error.
#[track_caller]
fn check(text: &str, expected: Result<(&str, &str, Option<&str>), InvalidRequest>) {
    let message = message(text);
    let target = request(
        &message.method,
        message.version,
        &message.uri,
        &message.headers,
    );
    let actual = target.map(|target| (target.authority, target.path, target.query));
    assert_eq!(actual, expected);
}

#[test]
fn extracts_authority_path_and_query() {
    check(
        "GET /a?b=c HTTP/1.1\nHost: x:80",
        Ok(("x:80", "/a", Some("b=c"))),
    );
    check("GET /a? HTTP/1.1\nHost: x", Ok(("x", "/a", Some(""))));
    check(
        "GET / HTTP/1.1\nHost: [fd00::1]:8080",
        Ok(("[fd00::1]:8080", "/", None)),
    );
    check("GET http://y/a HTTP/1.1\nHost: x", Ok(("y", "/a", None)));
    check("GET http://y HTTP/1.1\nHost: x", Ok(("y", "/", None)));
    check("OPTIONS * HTTP/1.1\nHost: x", Ok(("x", "*", None)));
    check("GET http://y/ HTTP/2", Ok(("y", "/", None)));
    check("GET http://y/ HTTP/2\nHost: Y", Ok(("y", "/", None)));
    check("GET /a HTTP/2\nHost: y", Ok(("y", "/a", None)));
}

#[test]
fn ambiguous_hosts_and_targets_are_rejected() {
    check("GET / HTTP/1.0", Err(InvalidRequest::NoHost));
    check("GET / HTTP/1.1", Err(InvalidRequest::NoHost));
    check("GET / HTTP/1.1\nHost", Err(InvalidRequest::NoHost));
    check("GET / HTTP/2", Err(InvalidRequest::NoHost));
    check(
        "GET / HTTP/1.1\nHost: x\nHost: x",
        Err(InvalidRequest::MultipleHosts),
    );
    check(
        "GET http://y/ HTTP/1.1\nHost: x\nHost: z",
        Err(InvalidRequest::MultipleHosts),
    );
    check(
        "GET http://y/ HTTP/2\nHost: x",
        Err(InvalidRequest::MultipleHosts),
    );
    for host in [
        "a@b", "a b", "x/y", "x:", "x:99999", "x:80:80", "fd00::1", "[::1", "[x]", "[::1]x",
        "x:+1", "x,y", "x?",
    ] {
        check(
            &format!("GET / HTTP/1.1\nHost: {host}"),
            Err(InvalidRequest::BadHost),
        );
    }
    check(
        "GET http://a@b/ HTTP/1.1\nHost: b",
        Err(InvalidRequest::BadHost),
    );
    check("GET * HTTP/1.1\nHost: x", Err(InvalidRequest::BadTarget));
    check("GET x:80 HTTP/1.1\nHost: x", Err(InvalidRequest::BadTarget));
    check(
        "CONNECT x:80 HTTP/1.1\nHost: x:80",
        Err(InvalidRequest::Connect),
    );
}

#[test]
fn ambiguous_framing_headers_are_rejected() {
    let with = |lines: &str| format!("POST / HTTP/1.1\nHost: x\n{lines}");
    check(&with("Transfer-Encoding: Chunked"), Ok(("x", "/", None)));
    for coding in [
        "gzip, chunked",
        "chunked, chunked",
        "xchunked",
        "identity",
        "chunked\nTransfer-Encoding: chunked",
    ] {
        check(
            &with(&format!("Transfer-Encoding: {coding}")),
            Err(InvalidRequest::TransferCoding),
        );
    }
    check(&with("Expect: 100-Continue"), Ok(("x", "/", None)));
    check(&with("Expect: "), Ok(("x", "/", None)));
    check(&with("Expect: 200-ok"), Err(InvalidRequest::Expectation));
    for name in [
        "Host",
        "content-length",
        "close, Cookie",
        "close\nConnection: authorization",
    ] {
        check(
            &with(&format!("Connection: {name}")),
            Err(InvalidRequest::Connection),
        );
    }
    check(&with("Connection: close, x-mine"), Ok(("x", "/", None)));
}

#[test]
fn hop_by_hop_headers_are_removed() {
    let mut headers = HeaderMap::new();
    for line in [
        "Connection: close, X-Mine",
        "Connection: x-other,,",
        "Keep-Alive: 5",
        "Proxy-Connection: a",
        "TE: gzip, trailers",
        "Transfer-Encoding: chunked",
        "Upgrade: websocket",
        "X-Mine: a",
        "X-Mine: b",
        "X-Other: c",
        "HTTP2-Settings: a",
        "Kept: d",
        "Proxy-Authorization: e",
    ] {
        let (name, value) = header(line);
        headers.append(name, value);
    }
    remove_hop_by_hop(&mut headers);
    let mut remaining: Vec<_> = headers
        .iter()
        .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
        .collect();
    remaining.sort();
    assert_eq!(
        remaining,
        ["kept: d", "proxy-authorization: e", "te: trailers"]
    );
}

#[test]
fn an_upgrade_needs_both_connection_and_upgrade_headers() {
    let upgrade_of = |text: &str| {
        let message = message(text);
        upgrade(message.version, &message.headers).map(|value| value.to_str().unwrap().to_owned())
    };
    let websocket = Some("websocket".to_owned());
    assert_eq!(
        upgrade_of("GET / HTTP/1.1\nConnection: keep-alive, Upgrade\nUpgrade: websocket"),
        websocket
    );
    assert_eq!(upgrade_of("GET / HTTP/1.1\nUpgrade: websocket"), None);
    assert_eq!(upgrade_of("GET / HTTP/1.1\nConnection: upgrade"), None);
    assert_eq!(
        upgrade_of("GET / HTTP/1.1\nConnection: upgrade\nUpgrade: h2c"),
        None
    );
    assert_eq!(
        upgrade_of("GET / HTTP/1.1\nConnection: upgrade\nUpgrade: websocket, h2c"),
        None
    );
    assert_eq!(
        upgrade_of("GET / HTTP/2\nConnection: upgrade\nUpgrade: websocket"),
        None
    );
}

// SPDX-License-Identifier: Apache-2.0
//! `http://` and `https://`, and the cache.

use wasm_fetch::PullPolicy;

use super::*;
use crate::server::{Answer, Server, ok, redirect, status};

#[tokio::test]
async fn a_download_is_unpacked_before_its_digest_is_checked() {
    let (server, content) = (Server::plain().await, module("a"));
    let archive = tar(&[("any", &content), ("other", b"x")]);
    for body in [content.clone(), gzip(&content), gzip(&archive), archive] {
        let url = server.put("/m", [ok(body)]);
        let fetcher = Fetcher::new(config());
        let matching = bytes(&fetcher, &pinned(&url, &sha256(&content))).await;
        assert_eq!(matching.as_ref(), Ok(&content));
        let other = bytes(&fetcher, &pinned(&url, &sha256(b""))).await;
        assert!(matches!(other, Err(FetchError::Digest { .. })));
    }
}

#[tokio::test]
async fn a_bad_download_fails_without_being_quoted() {
    let server = Server::plain().await;
    let large = module_of_size(LIMIT + 1);
    let nested = (0..5).fold(module("a"), |inner, _| gzip(&inner));
    for (answer, expected) in [
        (ok(large.clone()), "larger than 65536 bytes"),
        (Answer::Endless, "larger than 65536 bytes"),
        (ok(gzip(&large)), "larger than 65536 bytes"),
        (ok("hush"), "not a Wasm module"),
        (ok(nested), "not a Wasm module"),
        (ok(b"\x1f\x8bhush"), "invalid archive"),
        (status(403), "answered 403 Forbidden"),
        (redirect("/m?hush"), "too many redirects"),
        (redirect("file:///hush"), "an invalid URL"),
    ] {
        let url = server.put("/m?hush", [answer]);
        let result = bytes(&Fetcher::new(config()), &source(&url)).await;
        let error = result.unwrap_err().to_string();
        assert!(
            error.contains(expected) && !error.contains("hush"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn only_transient_failures_are_retried() {
    let server = Server::plain().await;
    let fetcher = fetcher_with(|config| config.attempts = 2);
    for (answers, is_fetched, requests) in [
        (vec![status(404), ok(module("a"))], false, 1),
        (vec![status(503), status(503), ok(module("a"))], false, 2),
        (vec![status(503), ok(module("a"))], true, 2),
    ] {
        let result = fetcher.fetch(&source(&server.put("/m", answers))).await;
        assert_eq!(result.is_ok(), is_fetched, "{result:?}");
        assert_eq!(server.take_requests().len(), requests);
    }
}

#[tokio::test]
async fn a_silent_server_runs_into_either_timeout() {
    let server = Server::plain().await;
    let source = source(&server.put("/m", [Answer::Silent]));
    let short = Duration::from_millis(20);
    let fetcher = fetcher_with(|config| config.connector.timeout = short);
    let error = bytes(&fetcher, &source).await.unwrap_err().to_string();
    assert!(error.ends_with("timed out"), "{error}");
    let fetcher = fetcher_with(|config| config.deadline = short);
    let result = bytes(&fetcher, &source).await;
    assert_eq!(result, Err(FetchError::Deadline(short)));
}

#[tokio::test]
async fn the_guard_sees_the_url_and_its_redirects() {
    let (server, guarded) = (
        Server::plain().await,
        Server::start("http", FORBIDDEN_IP).await,
    );
    let direct = guarded.put("/m", [ok(module("a"))]);
    for url in [server.put("/m", [redirect(&direct)]), direct] {
        let result = bytes(&Fetcher::new(config()), &source(&url)).await;
        let expected = format!("not connecting to {}: guarded", guarded.host);
        assert_eq!(result.unwrap_err().to_string(), expected);
    }
    assert_eq!(guarded.take_requests(), []);
}

#[tokio::test]
async fn user_information_is_sent_only_to_its_origin() {
    let (server, other) = (Server::plain().await, Server::plain().await);
    server.require("Basic dTpwK0A=", "Basic");
    server.put("/b", [redirect(&other.put("/c", [ok(module("a"))]))]);
    let url = server
        .put("/a", [redirect("b")])
        .replace("//", "//u:p+%40@");
    let result = bytes(&Fetcher::new(config()), &source(&url)).await;
    assert_eq!(result, Ok(module("a")));
    assert_eq!(other.take_requests(), [("/c".into(), String::new())]);
}

#[tokio::test]
async fn https_needs_a_trusted_certificate_or_an_insecure_host() {
    let (server, plain) = (Server::tls().await, Server::plain().await);
    let secure = source(&server.put("/m", [ok(module("a"))]));
    let other_host =
        fetcher_with(|config| config.connector.insecure_hosts = vec![plain.host.clone()]);
    let untrusted = bytes(&other_host, &secure).await;
    assert!(matches!(untrusted, Err(FetchError::Tls { .. })));
    let insecure =
        fetcher_with(|config| config.connector.insecure_hosts = vec![server.host.clone()]);
    assert_eq!(bytes(&insecure, &secure).await, Ok(module("a")));
    let trusting =
        fetcher_with(|config| config.connector.roots = Some(server.roots.clone().into()));
    assert_eq!(bytes(&trusting, &secure).await, Ok(module("a")));

    let downgrade = server.put("/d", [redirect(&plain.put("/m", [ok(module("a"))]))]);
    let error = bytes(&trusting, &source(&downgrade)).await.unwrap_err();
    assert!(error.to_string().ends_with("a URL without TLS"), "{error}");
}

#[tokio::test]
async fn a_download_is_repeated_only_under_always_without_a_digest() {
    let server = Server::plain().await;
    for (pull_policy, is_pinned, second) in [
        (PullPolicy::Unspecified, false, "a"),
        (PullPolicy::IfNotPresent, false, "a"),
        (PullPolicy::Always, true, "a"),
        (PullPolicy::Always, false, "b"),
    ] {
        let source = Source {
            url: server.put("/m", [ok(module("a")), ok(module("b"))]),
            sha256: is_pinned.then(|| sha256(&module("a"))),
            pull_policy,
            credentials: None,
        };
        let fetcher = Fetcher::new(config());
        assert_eq!(bytes(&fetcher, &source).await, Ok(module("a")));
        assert_eq!(bytes(&fetcher, &source).await, Ok(module(second)));
    }
}

#[tokio::test]
async fn the_cache_evicts_the_least_recently_used_and_the_expired() {
    let (server, fetcher) = (Server::plain().await, Fetcher::new(config()));
    for target in ["/a", "/b", "/a", "/c", "/a", "/b"] {
        let url = server.put(target, [ok(module_of_size(LIMIT / 2))]);
        fetcher.fetch(&source(&url)).await.unwrap();
    }
    let requested: Vec<_> = server.take_requests().into_iter().map(|r| r.0).collect();
    assert_eq!(requested, ["/a", "/b", "/c", "/b"]);
    fetcher.purge(Duration::MAX);
    assert_eq!(fetcher.cached_bytes(), LIMIT);
    fetcher.purge(Duration::ZERO);
    assert_eq!(fetcher.cached_bytes(), 0);
}

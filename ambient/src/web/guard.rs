// SPDX-License-Identifier: Apache-2.0
//! Keeps the machine's other users from the dashboard, and other web sites from using it through the user's browser. Pure.
//!
//! Every path starts with a secret. It is no cookie, because a browser sends those to all ports of a host.
//! The `Host` check stops DNS rebinding. It takes any port, so that the dashboard works through an SSH tunnel. The
//! `Origin` and `Sec-Fetch-Site` checks stop requests from other pages, including those on other loopback ports.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, header};

use super::error::ApiError;

/// Returns the request's path without the secret.
pub(super) fn check<'r>(request: &'r Parts, secret: &str) -> Result<&'r str, ApiError> {
    let forbidden = |reason: &str| Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    let values = |name| request.headers.get_all(name).iter();
    let hosts: Vec<&HeaderValue> = values(header::HOST).collect();
    let host = match hosts[..] {
        [host] => host.to_str().unwrap_or_default(),
        _ => return forbidden("the request needs exactly one Host header"),
    };
    let authority = request.uri.authority();
    if !is_loopback(host) || authority.is_some_and(|authority| authority != host) {
        return forbidden("the Host header must be localhost or 127.0.0.1");
    }
    let own_origin = format!("http://{host}");
    if values(header::ORIGIN).any(|origin| *origin != own_origin) {
        return forbidden("the Origin header names another site");
    }
    let Some(path) = below_secret(request.uri.path(), secret) else {
        return forbidden("open the whole address that `ambient dashboard` has printed");
    };
    // Another site may link to the page, but not to the API.
    let mut sites = values(header::HeaderName::from_static("sec-fetch-site"));
    if path.starts_with("/api/") && sites.any(|site| site != "same-origin" && site != "none") {
        return forbidden("the Sec-Fetch-Site header says that another site sent the request");
    }
    if request.method != Method::GET && request.method != Method::HEAD {
        let reason = "the dashboard is read-only: use GET or HEAD";
        return Err(ApiError::new(StatusCode::METHOD_NOT_ALLOWED, reason));
    }
    Ok(path)
}

fn below_secret<'p>(path: &'p str, secret: &str) -> Option<&'p str> {
    let path = path.strip_prefix('/')?;
    let (given, rest) = path.split_at(path.find('/')?);
    let is_equal = verify_slices_are_equal(given.as_bytes(), secret.as_bytes()).is_ok();
    is_equal.then_some(rest)
}

fn is_loopback(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => host,
    };
    name.eq_ignore_ascii_case("localhost") || name == "127.0.0.1" || name == "[::1]"
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The reason for the refusal, or "ok".
    fn verdict(method: &str, uri: &str, headers: &[(&str, &str)]) -> String {
        let mut request = http::Request::builder().method(method).uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (parts, ()) = request.body(()).unwrap().into_parts();
        check(&parts, "key").map_or_else(|error| error.message, |_| "ok".to_owned())
    }

    const HOST: (&str, &str) = ("host", "127.0.0.1:15050");

    #[test]
    fn only_a_loopback_host_is_served() {
        for host in ["localhost", "LocalHost:1", "127.0.0.1:80", "[::1]:80"] {
            assert_eq!(verdict("GET", "/key/", &[("host", host)]), "ok", "{host}");
        }
        for host in [
            "",
            "example.test",
            "localhost.example.test:15050",
            "127.0.0.1.example.test",
            "localhost:80@example.test",
            "example.test:localhost",
            "0.0.0.0:15050",
        ] {
            let reason = verdict("GET", "/key/", &[("host", host)]);
            assert!(reason.contains("Host header must"), "{host}: {reason}");
        }
        assert!(verdict("GET", "/key/", &[]).contains("one Host"));
        assert!(verdict("GET", "/key/", &[HOST, HOST]).contains("one Host"));
        assert!(verdict("GET", "http://example.test/", &[HOST]).contains("Host header must"));
    }

    #[test]
    fn only_a_path_below_the_secret_is_served() {
        for path in [
            "/",
            "//",
            "/api/graph",
            "/ke/",
            "/keys/",
            "/KEY/",
            "/key",
            "/app.js?/key/",
        ] {
            assert!(
                verdict("GET", path, &[HOST]).contains("whole address"),
                "{path}"
            );
        }
    }

    #[test]
    fn only_the_dashboards_own_page_may_call_the_api() {
        let with = |header| verdict("GET", "/key/api/graph", &[HOST, header]);
        assert_eq!(with(("origin", "http://127.0.0.1:15050")), "ok");
        for origin in ["null", "http://example.test", "http://127.0.0.1:8080"] {
            assert!(with(("origin", origin)).contains("Origin"), "{origin}");
        }
        for (site, is_ok) in [
            ("same-origin", true),
            ("none", true),
            ("same-site", false),
            ("cross-site", false),
        ] {
            assert_eq!(with(("sec-fetch-site", site)) == "ok", is_ok, "{site}");
        }
        let link = [HOST, ("sec-fetch-site", "cross-site")];
        assert_eq!(verdict("GET", "/key/", &link), "ok");
    }

    #[test]
    fn only_get_and_head_are_allowed() {
        assert_eq!(verdict("HEAD", "/key/", &[HOST]), "ok");
        for method in ["POST", "PUT", "DELETE", "OPTIONS"] {
            assert!(verdict(method, "/key/api/graph", &[HOST]).contains("read-only"));
        }
    }
}

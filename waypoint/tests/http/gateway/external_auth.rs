// SPDX-License-Identifier: Apache-2.0
//! The ExternalAuth filter of an HTTPRoute, from its manifest to the requests that it guards.

use http::Response;
use http_body_util::Full;

use super::fixture::{HttpClient, PORT, TestGateway, request};
use super::manifests::{PLAIN_GATEWAY, configure, route};
use crate::harness::{application, http_server};

/// `/account` has this filter, and all other paths are public. The authorizer knows the cookies `ann` and `anonymous`.
async fn setup(filter: &str) -> (TestGateway, HttpClient) {
    setup_with("{path: {value: /account}}", filter).await
}

async fn setup_with(guarded: &str, filter: &str) -> (TestGateway, HttpClient) {
    let mut gateway = TestGateway::new().await;
    let authorizer = http_server(|request| async move {
        assert_eq!(request.uri().path(), "/check/account");
        assert!(!request.headers().contains_key("x-private"));
        let response = match request
            .headers()
            .get("cookie")
            .map(|value| value.as_bytes())
        {
            Some(b"ann") => Response::builder()
                .header("x-user", "ann")
                .header("x-unlisted", "1"),
            Some(b"hop") => Response::builder()
                .header("x-user", "ann")
                .header("connection", "x-user"),
            Some(b"anonymous") => Response::builder(),
            _ => Response::builder().status(302).header("location", "/login"),
        };
        response.body(Full::default()).unwrap()
    });
    gateway.env.add_service("judge", &[authorizer.await]);
    gateway.env.add_service("app", &[application("app").await]);

    let rules = format!(
        "[{{backendRefs: [{{name: app, port: 80}}]}}, \
         {{matches: [{guarded}], filters: [{{type: ExternalAuth, externalAuth: {filter}}}], backendRefs: [{{name: app, port: 80}}]}}]"
    );
    configure(&mut gateway, &[PLAIN_GATEWAY, &route(&rules)]).await;
    let client = HttpClient::new(gateway.connect(PORT).await).await;
    (gateway, client)
}

const FILTER: &str = "{protocol: HTTP, backendRef: {name: judge, port: 80}, \
    http: {path: /check, allowedHeaders: [cookie], allowedResponseHeaders: [x-user]}}";

#[tokio::test]
async fn a_denied_client_gets_the_response_of_the_authorizer() {
    let (_gateway, mut client) = setup(FILTER).await;

    let denied = client.send(request("a", "/account", &[])).await.unwrap();

    assert_eq!((denied.status, denied.header("location")), (302, "/login"));
    assert_eq!(client.ask("a").await, "app");
}

#[tokio::test]
async fn the_backend_gets_a_listed_header_only_from_the_authorizer() {
    let (_gateway, mut client) = setup(FILTER).await;
    for (cookie, user) in [("ann", Some("ann")), ("anonymous", None), ("hop", None)] {
        let headers = [("cookie", cookie), ("x-user", "root"), ("x-private", "1")];
        let response = client.send(request("a", "/account", &headers)).await;

        let received = &response.unwrap().echoed()["headers"];
        assert_eq!(received["x-user"].as_str(), user);
        assert!(received["x-unlisted"].is_null(), "{received}");
    }
}

#[tokio::test]
async fn without_a_list_the_backend_gets_no_header_of_the_authorizer() {
    let (_gateway, mut client) = setup(&FILTER.replace("[x-user]", "[]")).await;

    let response = client
        .send(request("a", "/account", &[("cookie", "ann")]))
        .await;

    let received = &response.unwrap().echoed()["headers"];
    assert!(
        received["x-user"].is_null() && received["x-unlisted"].is_null(),
        "{received}"
    );
}

#[tokio::test]
async fn a_mistake_in_the_filter_closes_only_its_rule() {
    for (valid, mistake) in [
        ("protocol: HTTP", "protocol: HTPP"),
        ("name: judge", "name: missing"),
        ("name: judge", "name: judge, namespace: other"),
        ("backendRef", "backendReference"),
        ("allowedHeaders", "allowHeaders"),
        ("[x-user]", "[x-user, Proxy-Authorization]"),
        ("[x-user]", "[':authority']"),
        ("[x-user]", "['*']"),
    ] {
        let (_gateway, mut client) = setup(&FILTER.replace(valid, mistake)).await;

        let response = client.send(request("a", "/account", &[("cookie", "ann")]));

        assert_eq!(response.await.unwrap().status, 500, "{mistake}");
        assert_eq!(client.ask("a").await, "app", "{mistake}");
    }
}

#[tokio::test]
async fn a_mistake_in_the_match_leaves_no_guarded_request_to_an_open_rule() {
    for mistake in [
        "{path: {type: RegularExpression, value: '/account(?!/public).*'}}",
        "{path: {type: Prefix, value: /account}}",
        "{paht: {value: /account}}",
        "{path: {value: /account}, method: GTE}",
    ] {
        let (_gateway, mut client) = setup_with(mistake, FILTER).await;

        let response = client.send(request("a", "/account", &[])).await;

        assert_eq!(response.unwrap().status, 500, "{mistake}");
    }
}

#[tokio::test]
async fn an_invalid_hostname_does_not_remove_the_guard_from_the_others() {
    let mut gateway = TestGateway::new().await;
    gateway.env.add_service("app", &[application("app").await]);
    let backends = "backendRefs: [{name: app, port: 80}]";
    let open = route(&format!("[{{{backends}}}]")).replace("name: web", "name: open");
    let guarded = route(&format!(
        "[{{filters: [{{type: ExternalAuth, externalAuth: {FILTER}}}], {backends}}}], hostnames: [a.test, 10.0.0.1]"
    ));
    configure(&mut gateway, &[PLAIN_GATEWAY, &open, &guarded]).await;
    let mut client = HttpClient::new(gateway.connect(PORT).await).await;

    assert_eq!(client.ask("a.test").await, "403");
    assert_eq!(client.ask("b.test").await, "app");
}

// SPDX-License-Identifier: Apache-2.0
//! Table tests of the findings, the list and the objects of a link.

use serde_json::{Value, json};

use super::findings::{self, Report};
use super::list;
use super::objects::{self, Endpoint};
use crate::commands::check::{Finding, Level, table};
use crate::json::typed;

fn root(name: &str) -> Value {
    json!({"subject": format!("O={name}"), "fingerprint": format!("{name}-print"), "anchor": name})
}

/// The pages of a healthy control plane that reads one cluster in another network.
fn pages(own: &str, remote: &str) -> Value {
    let gateway = json!({"network": remote, "address": format!("{remote}.example"), "port": 15008});
    json!({
        "clusters": [
            {"id": own, "secretName": "", "multiCluster": true, "network": own, "trustDomain": "mesh"},
            {
                "id": remote, "secretName": format!("system/{remote}"), "syncStatus": "synced", "network": remote,
                "server": format!("https://{remote}"), "gateways": [gateway], "services": 2, "endpoints": 5,
            },
        ],
        "probe": {
            "uid": own, "roots": [root("a")], "signingRoot": root("a"),
            "remotes": {remote: {"uid": remote, "roots": [root("a")], "gateways": [gateway]}},
        },
    })
}

/// Checks the first `count` of the clusters east and west, after setting fields of their pages.
fn check(count: usize, changes: &Value) -> Vec<Finding> {
    let mut both = json!({"east": pages("east", "west"), "west": pages("west", "east")});
    for (pointer, value) in changes.as_object().unwrap() {
        let (parent, key) = pointer.rsplit_once('/').unwrap();
        both.pointer_mut(parent).unwrap()[key] = value.clone();
    }
    let report = |name: &str| Report {
        clusters: typed(&both[name]["clusters"]),
        probe: typed(&both[name]["probe"]),
        paths: None,
        policies: None,
    };
    findings::check(&[report("east"), report("west")][..count])
}

/// Requires exactly these findings other than `ok`, each given by the start of its line.
#[track_caller]
fn assert_problems(mut findings: Vec<Finding>, expected: &[&str]) {
    findings.retain(|finding| finding.level != Level::Ok);
    let output = table(&findings);
    let lines: Vec<&str> = output
        .lines()
        .filter_map(|line| line.strip_prefix("  "))
        .collect();
    let matches = lines
        .iter()
        .zip(expected)
        .all(|(line, start)| line.starts_with(start));
    assert!(
        matches && lines.len() == expected.len(),
        "expected {expected:#?} in\n{output}"
    );
}

#[test]
fn healthy_links_are_reported_in_both_directions() {
    let half = |own: &str, remote: &str| {
        format!(
            "cluster {own}\n  ok    multi-cluster is on, in network {own}\nlink from {own} to {remote}\n  \
             ok    synced with https://{remote}: 2 services, 5 endpoints\n  \
             ok    both have the trust domain mesh\n  \
             ok    {own} trusts the root of {remote}: O=a (SHA-256 a-print)\n  \
             ok    gateway {remote}.example:15008 accepts connections from the control plane\n  \
             ok    the path from the nodes is not tested, because the control plane is given by its address\n"
        )
    };
    assert_eq!(
        table(&check(2, &json!({}))),
        half("east", "west") + &half("west", "east")
    );
}

#[test]
fn each_fault_is_named_once() {
    let alone = |name: &str| json!([pages(name, "other")["clusters"][0]]);
    let cases: [(Value, &[&str]); 19] = [
        (
            json!({"/east/clusters": [{"id": "east", "multiCluster": false, "trustDomain": "mesh"}]}),
            &["FAIL  multi-cluster is off"],
        ),
        (
            json!({"/east/clusters/1/syncStatus": "refused", "/east/clusters/1/refused": "exec: no"}),
            &["FAIL  Secret system/west is refused: exec: no: delete it"],
        ),
        (
            json!({"/east/clusters/1/refused": "Secret system/west: exec: no"}),
            &["FAIL  Secret system/west is refused: exec: no; its last valid form"],
        ),
        (
            json!({"/east/clusters/1/lastError": "401 Unauthorized"}),
            &[
                "FAIL  https://west rejects the credentials, which have expired or were revoked (401 Unauthorized): run `ambient cluster link --rotate`",
            ],
        ),
        (
            json!({"/east/clusters/1/lastError": "403 Forbidden: pods"}),
            &["FAIL  the credentials lack a right (403 Forbidden: pods)"],
        ),
        (
            json!({"/east/clusters/1/syncStatus": "disconnected", "/east/clusters/1/lastError": "reset"}),
            &["FAIL  https://west cannot be read (reset)"],
        ),
        (
            json!({"/east/clusters/1/syncStatus": "timeout", "/east/clusters/1/gateways": []}),
            &["FAIL  not synced with https://west (timeout)"],
        ),
        (
            json!({"/west/clusters/0/id": "north"}),
            &[
                "FAIL  west has the CLUSTER_ID north: run `ambient cluster unlink west`, and link it with --name north",
            ],
        ),
        (
            json!({"/east/clusters": alone("east"), "/west/clusters": alone("east")}),
            &["FAIL  two of the checked control planes have the name east"; 2],
        ),
        (
            json!({"/west/clusters/0/trustDomain": "other"}),
            &[
                "FAIL  east has the trust domain mesh, but west has other",
                "FAIL  west has the trust domain other",
            ],
        ),
        (
            json!({"/west/probe/roots": [root("b")], "/west/probe/signingRoot": root("b")}),
            &[
                "FAIL  no shared root: west signs under O=b (SHA-256 b-print), but east trusts only O=a (SHA-256 a-print)",
                "FAIL  no shared root: east signs under O=a (SHA-256 a-print), but west trusts only O=b",
            ],
        ),
        // One cluster has begun to sign under a root that the other has not received.
        (
            json!({"/west/probe/roots": [root("a"), root("b")], "/west/probe/signingRoot": root("b")}),
            &["FAIL  no shared root: west signs under O=b"],
        ),
        (
            json!({"/west/probe/signingRoot/fingerprint": "reissued"}),
            &[],
        ),
        (
            json!({"/east/clusters/1/gateways": []}),
            &["FAIL  network west has no east-west gateway with an address"],
        ),
        (
            json!({"/east/clusters/1/gateways": [], "/east/clusters/1/network": "east"}),
            &[],
        ),
        (
            json!({"/east/probe/remotes/west/gateways/0/error": "refused"}),
            &["FAIL  gateway west.example:15008 is not reachable from the control plane (refused)"],
        ),
        (
            json!({"/west/clusters": alone("west"), "/east/probe/signingRoot": root("b")}),
            &[
                "FAIL  no shared root: east signs under O=b",
                "warn  linked in one direction only, so west cannot call",
            ],
        ),
        (
            json!({"/east/clusters": alone("east"), "/west/clusters": alone("west")}),
            &["FAIL  not linked to west", "FAIL  not linked to east"],
        ),
        (
            json!({"/east/clusters/1/network": "east", "/east/clusters/1/problems": ["10.0.0.1 collides"]}),
            &["FAIL  10.0.0.1 collides"],
        ),
    ];
    for (changes, expected) in cases {
        assert_problems(check(2, &changes), expected);
    }
}

#[test]
fn without_the_remote_control_plane_its_published_roots_are_compared() {
    let (theirs, ours) = ("/east/probe/remotes/west/roots", "/east/probe/roots");
    for (changes, expected) in [
        (json!({}), None),
        (
            json!({theirs: [root("b")]}),
            Some(
                "FAIL  no shared root: east trusts O=a (SHA-256 a-print), but west has O=b (SHA-256 b-print)",
            ),
        ),
        (
            json!({theirs: [root("a"), root("b")]}),
            Some("warn  west may sign under O=b"),
        ),
        (
            json!({theirs: [root("b")], ours: [root("a"), root("b")]}),
            Some("warn  east signs under O=a"),
        ),
        (
            json!({theirs: null, "/east/probe/remotes/west/rootsError": "403"}),
            Some("warn  the roots of west are unknown (403)"),
        ),
    ] {
        let unchecked = "warn  the name, trust domain and reverse link of west are not checked";
        let expected: Vec<&str> = expected.into_iter().chain([unchecked]).collect();
        assert_problems(check(1, &changes), &expected);
    }
}

#[test]
fn a_cluster_that_is_linked_twice_is_reported() {
    let mut clusters = pages("east", "west")["clusters"]
        .as_array()
        .unwrap()
        .clone();
    clusters.push(pages("east", "north")["clusters"][1].clone());
    let changes = json!({"/east/clusters": clusters, "/east/probe/remotes/north": {"uid": "west"}});
    assert_problems(
        check(2, &changes),
        &[
            "FAIL  north is the same cluster",
            "FAIL  west is the same cluster",
            "FAIL  north has the CLUSTER_ID west",
        ],
    );
}

#[test]
fn the_list_and_the_summary_show_each_link_and_refused_secret() {
    let mut clusters = pages("east", "west")["clusters"]
        .as_array()
        .unwrap()
        .clone();
    assert_eq!(findings::summary(&[typed(&clusters[0])]), []);
    clusters[0]["gateways"] = json!([{"address": "fd00::1", "port": 15008}]);
    clusters.push(json!({"id": "bad", "secretName": "system/bad", "syncStatus": "refused", "refused": "exec\nno"}));
    let clusters: Vec<_> = clusters.iter().map(typed).collect();
    assert_eq!(
        list::table(&clusters),
        "NAME  NETWORK  STATE    GATEWAYS            SERVICES  ENDPOINTS  SECRET       REASON\n\
         east  east     local    [fd00::1]:15008     -         -          -            -\n\
         west  west     synced   west.example:15008  2         5          system/west  -\n\
         bad   -        refused  -                   0         0          system/bad   exec\\u000ano\n"
    );
    assert_problems(
        findings::summary(&clusters),
        &["FAIL  bad: Secret system/bad is refused"],
    );
}

fn endpoint(server: Option<&str>, tls_server_name: Option<&str>) -> Endpoint {
    Endpoint {
        server: server.map(str::to_owned),
        tls_server_name: tls_server_name.map(str::to_owned),
        certificate_authority: None,
    }
}

#[test]
fn a_server_must_be_https_without_credentials_and_loopback_is_detected() {
    for (server, expected) in [
        ("https://10.0.0.1:6443", Ok(false)),
        ("https://localhost.example/k8s", Ok(false)),
        ("https://127.0.0.2:6443", Ok(true)),
        ("https://[::1]:6443", Ok(true)),
        ("https://0.0.0.0:6443", Ok(true)),
        ("https://LocalHost", Ok(true)),
        ("http://api", Err("it is not an https:// URL")),
        ("api:6443", Err("it is not an https:// URL")),
        ("https://admin:password@api", Err("it contains a user name")),
    ] {
        let host = endpoint(Some(server), None).host();
        assert_eq!(
            host.map(|host| objects::is_loopback(&host)),
            expected,
            "{server}"
        );
    }
}

#[test]
fn a_token_keeps_its_number_account_and_server_for_the_next_run() {
    let flags = endpoint(Some("https://a"), Some("name"));
    let token = typed(objects::token(("system", "reader"), "1-2", 10, &flags));
    assert_eq!(objects::token_number(&token), 10);
    assert_eq!(objects::token_account(&token), Some("reader"));
    assert_eq!(Endpoint::default().or(Endpoint::of_token(&token)), flags);
    let other = endpoint(Some("https://b"), None);
    assert_eq!(other.clone().or(flags), other);
}

#[test]
fn a_ca_file_replaces_the_tokens_ca_and_is_kept_for_the_next_run() {
    use base64::Engine as _;

    let issued = rcgen::generate_simple_self_signed(["proxy".to_owned()]).unwrap();
    let pem = issued.cert.pem();
    let flags = Endpoint {
        certificate_authority: Some(objects::certificate_authority(&pem).unwrap()),
        ..endpoint(Some("https://proxy"), None)
    };
    let mut token = objects::token(("system", "reader"), "1-2", 1, &flags);
    token["data"] = json!({"token": "dG9rZW4=", "ca.crt": "dG9rZW4="});
    let token = typed(token);

    let kept = Endpoint::default().or(Endpoint::of_token(&token));
    let secret = objects::remote_secret("system", ("west", "uid"), &kept, &token).unwrap();
    let kubeconfig =
        base64::prelude::BASE64_STANDARD.decode(secret["data"]["west"].as_str().unwrap());
    let kubeconfig: Value = serde_json::from_slice(&kubeconfig.unwrap()).unwrap();
    assert_eq!(
        kubeconfig["clusters"][0]["cluster"]["certificate-authority-data"],
        json!(flags.certificate_authority)
    );

    assert!(objects::certificate_authority(&(pem + &issued.signing_key.serialize_pem())).is_err());
}

#[test]
fn a_secret_that_the_control_plane_would_refuse_is_not_written() {
    let server = endpoint(Some("https://a"), None);
    for (data, expected) in [
        (json!({"token": "dG9rZW4="}), "Secret t has no ca.crt"),
        (
            json!({"token": "dG9rZW4=", "ca.crt": "dG9rZW4="}),
            "certificate-authority-data",
        ),
    ] {
        let token = typed(json!({"metadata": {"name": "t"}, "data": data}));
        let error = objects::remote_secret("system", ("west", "uid"), &server, &token).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

// SPDX-License-Identifier: Apache-2.0
//! Pages are written in a short notation: see [`series`].

use std::time::Instant;

use serde_json::{Value, json};

use super::exposition::Line;
use super::stats::Histogram;
use super::*;
use crate::client::proxies::ProxyKind;
use crate::json::typed;

const OPENED: &str = "istio_tcp_connections_opened_total";
const CLOSED: &str = "istio_tcp_connections_closed_total";
const FAILED: &str = "istio_tcp_connections_failed_total";
const READ: &str = "istio_tcp_received_bytes_total";
const REQUESTS: &str = "istio_requests_total";
const DENY: &str = r#"response_flags="DENY""#;

/// `path` is "REPORTER SOURCE SERVICE DESTINATION SECURITY", with all names in the namespace `shop`.
fn series(metric: &str, path: &str, extra: &str, value: u64) -> String {
    let words: Vec<&str> = path.split(' ').collect();
    let [reporter, source, service, destination, security] = words[..] else {
        panic!("{path}");
    };
    let peer = |side: &str, name: &str| match name {
        "unknown" => format!(r#"{side}_workload="unknown",{side}_principal="unknown""#),
        _ => format!(
            r#"{side}_workload="{name}",{side}_workload_namespace="shop",{side}_principal="id-{name}""#
        ),
    };
    let (source, destination) = (peer("source", source), peer("destination", destination));
    let namespace = if service == "unknown" {
        service
    } else {
        "shop"
    };
    format!(
        "{metric}{{reporter=\"{reporter}\",{source},{destination},destination_service_name=\"{service}\",\
         destination_service_namespace=\"{namespace}\",connection_security_policy=\"{security}\",{extra}}} {value}\n"
    )
}

fn sample(proxy: &str, lines: &[String], at: Instant) -> (String, Sample) {
    let reporter = Reporter {
        kind: match proxy {
            "wp" => ProxyKind::Waypoint,
            "ingress" => ProxyKind::Gateway,
            _ => ProxyKind::Ztunnel,
        },
        workload: Name::new("shop", proxy),
        gateway: proxy.to_owned(),
    };
    (
        proxy.to_owned(),
        Sample::parse(&lines.concat(), reporter, at),
    )
}

/// Each proxy with its page before and after 10 s.
fn between(pages: &[(&str, &[String], &[String])]) -> Traffic {
    let start = Instant::now();
    let end = start + Duration::from_secs(10);
    let before = pages
        .iter()
        .map(|(proxy, page, _)| sample(proxy, page, start));
    let after = pages
        .iter()
        .map(|(proxy, _, page)| sample(proxy, page, end));
    Traffic::between(&before.collect(), &after.collect())
}

/// One figure of each row that has it, by the row's name.
fn column(traffic: &Traffic, grouping: Grouping, filter: &Filter, pointer: &str) -> Value {
    let rows = traffic.rows(grouping, filter, &Inventory::default());
    let figure = |row: &Row| Some((row.name.name.clone(), row.json().pointer(pointer)?.clone()));
    rows.iter().filter_map(figure).collect()
}

fn all(traffic: &Traffic, grouping: Grouping, pointer: &str) -> Value {
    column(traffic, grouping, &Filter::default(), pointer)
}

fn edges(traffic: &Traffic) -> Vec<Value> {
    let edges = traffic.edges(&Filter::default());
    edges.iter().map(Edge::json).collect()
}

#[test]
fn lines_are_parsed_with_escapes_and_malformed_ones_are_skipped() {
    let line = Line::parse(r#"m{a="x\"},\\\n",b="é"} 1.5e1 1700000000"#).unwrap();
    assert_eq!(line.label("a"), Some("x\"},\\\n"));
    assert_eq!((line.label("b"), line.value), (Some("é"), 15.0));
    for bad in [
        "",
        "# 1",
        "m",
        "m{",
        "m{a=\"x} 1",
        "m{a=\"\\",
        "m{} x",
        "m NaN",
        "m -1",
        "m +Inf",
    ] {
        assert!(Line::parse(bad).is_none(), "{bad}");
    }
}

#[test]
fn quantiles_are_interpolated_as_in_prometheus() {
    let mut histogram = Histogram::default();
    assert_eq!(histogram.quantile(0.5), None);
    for (bound, count) in [(f64::INFINITY, 100), (10.0, 40), (50.0, 40), (100.0, 80)] {
        histogram.add(bound, count);
    }
    for (quantile, expected) in [(0.2, 5.0), (0.4, 10.0), (0.5, 62.5), (0.99, 100.0)] {
        assert_eq!(histogram.quantile(quantile), Some(expected));
    }
}

#[test]
fn series_that_appear_expire_or_reset_count_from_zero() {
    let requests = |to: &str, value| {
        series(
            REQUESTS,
            &format!("waypoint client {to} {to} mutual_tls"),
            "",
            value,
        )
    };
    let before = [
        requests("steady", 10),
        requests("expired", 7),
        requests("reset", 50),
    ];
    let after = [
        requests("steady", 30),
        requests("new", 4),
        requests("reset", 3),
    ];
    let traffic = between(&[("wp", &before, &after)]);
    let counts = all(&traffic, Grouping::Services, "/requests/count");
    assert_eq!(counts, json!({"steady": 20, "new": 4, "reset": 3}));

    let started = |at: u8| format!("process_start_time_seconds {at}\n");
    let (before, after) = (
        [started(1), requests("web", 10)],
        [started(2), requests("web", 30)],
    );
    let traffic = between(&[("wp", &before, &after)]);
    assert_eq!(
        all(&traffic, Grouping::Services, "/requests/count"),
        json!({"web": 30})
    );
}

#[test]
fn each_proxy_has_its_own_window_and_needs_both_samples() {
    let start = Instant::now();
    let page = [series(READ, "source client web web mutual_tls", "", 100)];
    let at = |seconds| start + Duration::from_secs(seconds);
    let before = ["a", "b", "gone"].map(|proxy| sample(proxy, &[], start));
    let after =
        [("a", 10), ("b", 20), ("late", 5)].map(|(proxy, end)| sample(proxy, &page, at(end)));
    let traffic = Traffic::between(&before.into(), &after.into());
    let rate = all(&traffic, Grouping::Services, "/tcp/readBytesPerSecond");
    assert_eq!((rate, traffic.windows.len()), (json!({"web": 15.0}), 2));
}

#[test]
fn server_errors_and_some_grpc_codes_are_failures() {
    let labels = [
        r#"response_code="200""#,
        r#"response_code="404""#,
        r#"response_code="403",response_flags="DENY""#,
        r#"response_code="200",grpc_response_status="5""#,
        r#"response_code="200",grpc_response_status="14""#,
        r#"response_code="503""#,
        r#"response_code="0""#,
    ];
    let line = |(bit, extra)| {
        series(
            REQUESTS,
            "waypoint client web web mutual_tls",
            extra,
            1_u64 << bit,
        )
    };
    let page: Vec<String> = labels.into_iter().enumerate().map(line).collect();
    let requests = &edges(&between(&[("wp", &[], &page)]))[0]["requests"];
    let figures = ["count", "failures", "denied"].map(|key| &requests[key]);
    assert_eq!(figures, [127, 16 + 32 + 64, 4]);
    assert_eq!(requests["successRate"], 11.0 / 123.0);
}

#[test]
fn denied_requests_are_neither_successes_nor_failures() {
    let route = "culvert_route_request_duration_milliseconds_count";
    for labels in [
        r#"response_code="403",response_flags="DENY""#,
        r#"response_code="200",grpc_response_status="7",response_flags="DENY""#,
        r#"response_code="503",response_flags="UAEX""#,
    ] {
        let path = "waypoint client web web mutual_tls";
        let page = [REQUESTS, route].map(|metric| series(metric, path, labels, 3));
        let traffic = between(&[("wp", &[], &page)]);
        for grouping in [Grouping::Services, Grouping::Routes] {
            let rows = traffic.rows(grouping, &Filter::default(), &Inventory::default());
            let requests = &rows[0].json()["requests"];
            let figures = ["count", "failures", "denied", "successRate"].map(|key| &requests[key]);
            assert_eq!(json!(figures), json!([3, 0, 3, null]), "{labels}");
        }
    }
}

#[test]
fn a_direct_connection_counts_once_with_the_clients_service_and_the_servers_denials() {
    let (client, server) = (
        "source client web web mutual_tls",
        "destination client other web mutual_tls",
    );
    let a = [
        series(OPENED, client, "", 5),
        series(CLOSED, client, "", 1),
        series(CLOSED, client, r#"response_flags="CONNECT""#, 2),
        series(FAILED, client, r#"response_flags="CONNECT""#, 2),
    ];
    let b = [
        series(OPENED, server, "", 5),
        series(CLOSED, server, DENY, 2),
        series(FAILED, server, DENY, 2),
    ];
    let traffic = between(&[("a", &[], &a), ("b", &[], &b)]);
    let [edge] = &edges(&traffic)[..] else {
        panic!("{:?}", edges(&traffic))
    };
    let figures = ["opened", "open", "failed", "denied"].map(|key| &edge["tcp"][key]);
    assert_eq!(figures, [5, 2, 2, 2]);
    assert_eq!(edge["service"]["name"], "web");
    assert_eq!(
        (&edge["mutualTls"], &edge["requests"]),
        (&json!(true), &Value::Null)
    );
}

#[test]
fn plaintext_into_and_out_of_the_mesh_has_no_identities() {
    let page = [
        series(OPENED, "destination unknown web web unknown", "", 3),
        series(OPENED, "source web unknown unknown unknown", "", 4),
    ];
    let edges = edges(&between(&[("a", &page[..1], &page)]));
    let summary = |edge: &Value| {
        assert_eq!(edge["security"], "plaintext");
        assert!(edge["source"]["identity"].is_null() && edge["destination"]["identity"].is_null());
        json!([
            edge["source"]["workload"],
            edge["tcp"]["opened"],
            edge["tcp"]["open"]
        ])
    };
    let expected = json!([["web", 4, 4], ["unknown", 0, 3]]);
    assert_eq!(edges.iter().map(summary).collect::<Value>(), expected);
}

#[test]
fn traffic_through_a_waypoint_counts_once_in_each_table() {
    let ztunnel = [
        series(OPENED, "source client db wp mutual_tls", "", 3),
        series(OPENED, "destination wp db db mutual_tls", "", 3),
        series(OPENED, "source client web wp mutual_tls", "", 7),
        series(OPENED, "destination wp web web mutual_tls", "", 2),
    ];
    let waypoint = [
        series(OPENED, "waypoint client db db mutual_tls", "", 3),
        series(REQUESTS, "waypoint client web web mutual_tls", "", 40),
        series(REQUESTS, "waypoint ingress web web mutual_tls", "", 10),
    ];
    let gateway = [series(REQUESTS, "source ingress web wp unknown", "", 10)];
    let traffic = between(&[
        ("a", &[], &ztunnel),
        ("wp", &[], &waypoint),
        ("ingress", &[], &gateway),
    ]);
    let (opened, requests) = ("/tcp/opened", "/requests/count");
    for (grouping, pointer, expected) in [
        (Grouping::Namespaces, opened, json!({"shop": 10})),
        (Grouping::Namespaces, requests, json!({"shop": 50})),
        (Grouping::Services, opened, json!({"db": 3, "web": 7})),
        (
            Grouping::Workloads,
            opened,
            json!({"db": 3, "web": 2, "wp": 10}),
        ),
        (Grouping::Workloads, requests, json!({"web": 50})),
    ] {
        assert_eq!(
            all(&traffic, grouping, pointer),
            expected,
            "{grouping:?} {pointer}"
        );
    }
    let filter = |from: &str, to: &str| Filter {
        from: from.parse().ok(),
        to: to.parse().ok(),
        ..Filter::default()
    };
    for (filter, pointer, expected) in [
        (filter("deploy/client", ""), opened, json!({"db": 3})),
        (filter("shop/ingress", ""), requests, json!({"web": 10})),
        (filter("ns/other", ""), requests, json!({})),
        (
            filter("", "svc/web"),
            requests,
            json!({"client": 40, "ingress": 10}),
        ),
        (filter("", "svc/shop/web"), opened, json!({"client": 7})),
        (filter("", "db"), opened, json!({"client": 3})),
    ] {
        assert_eq!(
            column(&traffic, Grouping::Workloads, &filter, pointer),
            expected,
            "{filter:?}"
        );
    }
    let ends = |edge: &Value| {
        json!([
            edge["source"]["kind"],
            edge["hops"][0]["name"],
            edge["destination"]["workload"]
        ])
    };
    let expected = json!([
        ["workload", "wp", "db"],
        ["workload", "wp", "web"],
        ["gateway", "wp", "web"]
    ]);
    assert_eq!(
        edges(&traffic).iter().map(ends).collect::<Value>(),
        expected
    );

    let alone = between(&[("wp", &[], &waypoint)]);
    for grouping in [Grouping::Services, Grouping::Workloads] {
        assert_eq!(all(&alone, grouping, opened), json!({"db": 3}));
    }
}

#[test]
fn a_gateways_requests_and_the_servers_connections_are_one_edge() {
    let gateway = [series(REQUESTS, "source ingress web web unknown", "", 10)];
    let ztunnel = [series(
        OPENED,
        "destination ingress other web mutual_tls",
        "",
        2,
    )];
    let edges = edges(&between(&[
        ("ingress", &[], &gateway),
        ("b", &[], &ztunnel),
    ]));
    let [edge] = &edges[..] else {
        panic!("{edges:?}")
    };
    assert_eq!(
        [&edge["requests"]["count"], &edge["tcp"]["opened"]],
        [10, 2]
    );
    assert_eq!(edge["mutualTls"], true);
}

#[test]
fn a_gateways_requests_count_once_if_they_take_a_detour() {
    let denied = r#"response_code="403""#;
    let gateway = [
        series(REQUESTS, "source ingress web web unknown", "", 7),
        series(REQUESTS, "source ingress web web unknown", denied, 3),
    ];
    let at_waypoint = "waypoint ingress web web mutual_tls";
    let waypoint = [
        series(REQUESTS, at_waypoint, "", 7),
        series(REQUESTS, at_waypoint, &format!("{denied},{DENY}"), 3),
    ];
    let edges = edges(&between(&[
        ("ingress", &[], &gateway),
        ("wp", &[], &waypoint),
    ]));
    let [edge] = &edges[..] else {
        panic!("{edges:?}")
    };
    assert_eq!(
        [&edge["requests"]["count"], &edge["requests"]["denied"]],
        [10, 3]
    );
}

#[test]
fn a_client_without_an_identity_is_plaintext_also_at_a_waypoint() {
    let page = [series(
        REQUESTS,
        "waypoint unknown web web mutual_tls",
        "",
        1,
    )];
    assert_eq!(
        edges(&between(&[("wp", &[], &page)]))[0]["security"],
        "plaintext"
    );
}

#[test]
fn an_idle_edge_is_listed() {
    let page = [OPENED, CLOSED].map(|metric| series(metric, "source client web web none", "", 2));
    let edge = &edges(&between(&[("a", &page, &page)]))[0];
    assert_eq!(
        (&edge["active"], &edge["security"]),
        (&json!(false), &json!("same_node"))
    );
}

#[test]
fn without_a_failure_counter_flagged_closes_are_the_failures() {
    let path = "destination client web web mutual_tls";
    let page = [series(OPENED, path, "", 3), series(CLOSED, path, DENY, 2)];
    let tcp = &edges(&between(&[("istio", &[], &page)]))[0]["tcp"];
    assert_eq!(["open", "failed", "denied"].map(|key| &tcp[key]), [1, 2, 2]);
}

#[test]
fn overflow_series_have_their_own_row() {
    let page = [format!("{REQUESTS}{{overflow=\"true\"}} 9\n")];
    let traffic = between(&[("wp", &[], &page)]);
    for grouping in [
        Grouping::Namespaces,
        Grouping::Workloads,
        Grouping::Services,
    ] {
        assert_eq!(
            all(&traffic, grouping, "/requests/count"),
            json!({"(overflow)": 9})
        );
    }
}

#[test]
fn a_route_counts_once_although_it_has_a_counter_and_a_histogram() {
    let labels = r#"route="HTTPRoute shop/web rule #0",response_code_class="5xx""#;
    let histogram = "culvert_route_request_duration_milliseconds";
    let page = [
        format!("culvert_route_requests_total{{{labels}}} 4\n"),
        format!("{histogram}_count{{{labels}}} 4\n"),
        format!("{histogram}_bucket{{{labels},le=\"10\"}} 4\n"),
        format!("{histogram}_bucket{{{labels},le=\"+Inf\"}} 4\n"),
    ];
    let traffic = between(&[("wp", &[], &page)]);
    let rows = |name: &str| {
        let filter = Filter {
            name: Some(name.to_owned()),
            ..Filter::default()
        };
        traffic.rows(Grouping::Routes, &filter, &Inventory::default())
    };
    let requests = &rows("web")[0].json()["requests"];
    assert_eq!([&requests["count"], &requests["failures"]], [4, 4]);
    assert_eq!(requests["latencyMs"]["p50"], 5.0);
    assert!(rows("we").is_empty());
}

#[test]
fn the_inventory_adds_idle_rows_and_counts_meshed_pods() {
    let pod = |uid, protocol| json!({"uid": uid, "namespace": "shop", "workloadName": "web", "protocol": protocol});
    let inventory = Inventory::from_dump(
        &typed(json!({
            "workloads": [pod("a", "HBONE"), pod("b", "TCP")],
            "services": [{"namespace": "shop", "name": "web", "endpoints": {"a": {"workloadUid": "a"}}}],
        })),
        &[],
    );
    for (grouping, total) in [
        (Grouping::Namespaces, 2),
        (Grouping::Workloads, 2),
        (Grouping::Services, 1),
    ] {
        let rows = between(&[]).rows(grouping, &Filter::default(), &inventory);
        assert_eq!(
            rows[0].json()["meshed"],
            json!({"meshed": 1, "total": total})
        );
    }
}

#[test]
fn a_waypoints_pods_are_meshed() {
    let dump = json!({
        "workloads": [{"uid": "a", "namespace": "shop", "workloadName": "wp", "protocol": "TCP"}],
        "services": [{"namespace": "shop", "name": "wp", "endpoints": {"a": {"workloadUid": "a"}}}],
    });
    let inventory = Inventory::from_dump(&typed(dump), &[Name::new("shop", "wp")]);
    for grouping in [
        Grouping::Namespaces,
        Grouping::Workloads,
        Grouping::Services,
    ] {
        let rows = between(&[]).rows(grouping, &Filter::default(), &inventory);
        assert_eq!(rows[0].json()["meshed"], json!({"meshed": 1, "total": 1}));
    }
}

#[test]
fn every_failed_connection_is_an_attempt_and_has_no_security() {
    let flag = r#"response_flags="CONNECT""#;
    let (rejected, refused) = (
        "source client vault unknown unknown",
        "source client unknown legacy unknown",
    );
    let page = [
        series(FAILED, rejected, flag, 3),
        series(OPENED, refused, "", 2),
        series(READ, refused, "", 0),
        series(CLOSED, refused, flag, 2),
        series(FAILED, refused, flag, 2),
    ];
    let summaries = |page: &[String]| -> Value {
        let summary = |edge: &Value| {
            let (server, tcp) = (&edge["destination"]["workload"], &edge["tcp"]);
            json!([
                server,
                edge["security"],
                tcp["opened"],
                tcp["failed"],
                tcp["open"]
            ])
        };
        edges(&between(&[("a", &[], page)]))
            .iter()
            .map(summary)
            .collect()
    };
    assert_eq!(
        summaries(&page),
        json!([["(no endpoint)", null, 3, 3, 0], ["legacy", null, 2, 2, 0]])
    );
    // A connection that fails after it has carried bytes was established.
    let reset = [&page[..], &[series(READ, refused, "", 9)]].concat();
    assert_eq!(summaries(&reset)[1][1], "plaintext");
}

#[test]
fn a_waypoints_own_responses_have_no_endpoint() {
    let page = [series(
        REQUESTS,
        "waypoint client web unknown mutual_tls",
        DENY,
        4,
    )];
    let traffic = between(&[("wp", &[], &page)]);
    assert_eq!(
        all(&traffic, Grouping::Workloads, "/requests/count"),
        json!({"(no endpoint)": 4})
    );
    assert_eq!(
        edges(&traffic)[0]["destination"]["workload"],
        "(no endpoint)"
    );
}

#[test]
fn a_restarted_proxy_is_named() {
    let [first, second] = [1, 2].map(|at| [format!("process_start_time_seconds {at}\n")]);
    let traffic = between(&[("a", &first, &first), ("b", &first, &second)]);
    assert_eq!(traffic.restarted, ["b"]);
}

#[test]
fn malformed_selectors_are_rejected() {
    for bad in [
        "",
        "deploy/",
        "/web",
        "ns/a/b",
        "route/web",
        "pod/web",
        "a/b/c",
        "svc/a/b/c",
    ] {
        assert!(bad.parse::<Selector>().is_err(), "{bad}");
    }
}

#[test]
fn a_waypoints_denials_count_for_the_gateways_route() {
    let route = |code, count| {
        series(
            "culvert_route_request_duration_milliseconds_count",
            "source ingress web wp unknown",
            &format!(r#"route="r",response_code_class="{code}""#),
            count,
        )
    };
    let waypoint = [series(
        REQUESTS,
        "waypoint ingress web unknown mutual_tls",
        DENY,
        5,
    )];
    let traffic = between(&[
        ("ingress", &[], &[route("4xx", 7), route("2xx", 1)]),
        ("wp", &[], &waypoint),
    ]);
    assert_eq!(
        column(
            &traffic,
            Grouping::Routes,
            &Filter::default(),
            "/requests/denied"
        ),
        json!({"r": 5, "(denied before routing)": 5})
    );
}

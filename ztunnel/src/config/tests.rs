// SPDX-License-Identifier: Apache-2.0

use identity::{RootSource, TokenSource};

use super::*;

fn sources(variables: &[(&str, &str)]) -> ConfigSources {
    let variables = variables
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect();
    ConfigSources {
        variables,
        mesh_config: None,
        cpus: 8,
    }
}

fn config(variables: &[(&str, &str)]) -> Config {
    match Config::from_sources(&sources(variables)) {
        Ok(config) => config,
        Err(error) => panic!("{error}"),
    }
}

fn invalid_variables(variables: &[(&str, &str)]) -> Vec<String> {
    match Config::from_sources(&sources(variables)) {
        Ok(_) => Vec::new(),
        Err(error) => error
            .errors
            .into_iter()
            .map(|error| error.variable)
            .collect(),
    }
}

#[test]
fn proxy_protocol_connections_can_target_the_pod_address() {
    let config = config(&[("LOCALHOST_APP_TUNNEL", "false")]);
    assert_eq!(config.inpod.app_tunnel, AppTunnel::PodAddress);
}

#[test]
fn the_same_node_shortcut_is_off_unless_explicitly_enabled() {
    let allows = |value: &str, source: &str, destination: &str| {
        let variables = [("SAME_NODE_SHORTCUT", value)];
        config(&variables).same_node.allows(source, destination)
    };
    assert_eq!(config(&[]).same_node, SameNode::Never);
    for (value, within, across) in [
        ("", false, false),
        ("false", false, false),
        ("true", true, true),
        ("shop", true, false),
        ("pay, shop", true, true),
        ("pay", false, false),
    ] {
        assert_eq!(allows(value, "shop", "shop"), within, "{value}");
        assert_eq!(allows(value, "shop", "pay"), across, "{value}");
        assert_eq!(allows(value, "pay", "shop"), across, "{value}");
    }
    for bad in [
        "True",
        "shop,",
        "true,shop",
        "shop pay",
        "*",
        "-shop",
        "yes!",
    ] {
        let found = invalid_variables(&[("SAME_NODE_SHORTCUT", bad)]);
        assert!(!found.is_empty(), "{bad:?} was accepted");
        assert!(found.iter().all(|name| name == "SAME_NODE_SHORTCUT"));
    }
}

#[test]
fn an_empty_environment_yields_the_defaults() {
    let config = config(&[]);
    assert_eq!(
        config.xds.map(|xds| xds.address).as_deref(),
        Some("https://localhost:15012")
    );
    assert_eq!(config.certificates.ca.address, "https://localhost:15012");
    assert_eq!(
        config.inpod.socket.to_str(),
        Some("/var/run/ztunnel/ztunnel.sock")
    );
    assert_eq!(config.inpod.mark, 1337);
    assert_eq!(config.inpod.app_tunnel, AppTunnel::Loopback);
    assert_eq!(config.certificates.ttl, Duration::from_secs(24 * 3600));
    assert_eq!(config.drain_deadline, Duration::from_secs(5));
    assert_eq!(config.handover.probation, None);
    assert_eq!(config.handover.ready_delay, Duration::from_secs(5));
    assert_eq!(config.handover.trim_delay, Duration::from_secs(20));
    assert_eq!(config.config_wait.workload, Duration::from_secs(5));
    assert_eq!(config.config_wait.new_pod, Duration::from_secs(15));
    assert_eq!(config.config_wait.on_demand, Duration::from_secs(5));
    assert_eq!(config.config_wait.policy, Duration::from_secs(5));
    assert_eq!(config.socks5_handshake_timeout, Duration::from_secs(10));
    let dns = config.dns.as_ref().unwrap();
    assert_eq!(dns.tcp_idle_timeout, Duration::from_secs(5));
    assert_eq!(config.workers, 2);
    assert_eq!(config.hbone.stream_window, 4 << 20);
    assert_eq!(
        (
            config.ports.admin,
            config.ports.stats,
            config.ports.readiness
        ),
        (15000, 15020, 15021)
    );
}

#[test]
fn all_errors_are_reported_at_once_with_their_variables() {
    let found = invalid_variables(&[
        ("FAKE_CA", "true"),
        ("XDS_ON_DEMAND", "perhaps"),
        ("SECRET_TTL", "soon"),
        ("KEEPALIVE_RETRIES", "-1"),
        ("IPV6_ENABLED", "yes"),
        ("CA_ADDRESS", "http://ca:1"),
        ("ISTIO_METAJSON_LABELS", "{"),
        ("LOCAL_XDS", "x"),
        ("LOCAL_XDS_PATH", "y"),
        ("HTTP2_FRAME_SIZE", "large"),
        ("HBONE_ENGINE", "fast"),
    ]);
    for variable in [
        "FAKE_CA",
        "XDS_ON_DEMAND",
        "SECRET_TTL",
        "KEEPALIVE_RETRIES",
        "IPV6_ENABLED",
        "CA_ADDRESS",
        "ISTIO_METAJSON_LABELS",
        "LOCAL_XDS",
        "HTTP2_FRAME_SIZE",
        "HBONE_ENGINE",
    ] {
        assert_eq!(
            found.iter().filter(|name| *name == variable).count(),
            1,
            "{variable} in {found:?}"
        );
    }
    assert_eq!(found.len(), 10);
}

#[test]
fn unsupported_settings_are_rejected_by_name() {
    let cases = [
        ("FAKE_CA", "true"),
        ("ENABLE_PROXY", "false"),
        ("PROXY_MODE", "both"),
        ("COMPLIANCE_POLICY", "fips-140-2"),
        ("MESH_CIPHER_SUITES", "TLS_CHACHA20_POLY1305_SHA256"),
    ];
    for (name, value) in cases {
        assert_eq!(
            invalid_variables(&[(name, value)]),
            [name],
            "{name}={value}"
        );
    }
}

#[test]
fn socks5_is_opt_in() {
    assert_eq!(config(&[]).socks5, Socks5::Off);
    let socks5 = |value: &str| config(&[("UNSTABLE_ENABLE_SOCKS5", value)]).socks5;
    assert_eq!(socks5("true"), Socks5::On);
    assert_eq!(socks5("false"), Socks5::Off);
    let invalid = [("UNSTABLE_ENABLE_SOCKS5", "maybe")];
    assert_eq!(invalid_variables(&invalid), ["UNSTABLE_ENABLE_SOCKS5"]);
}

#[test]
fn dns_is_on_by_default_and_off_for_any_value_but_true() {
    let dns_config = |variables: &[(&str, &str)]| config(variables).dns;
    let dns = dns_config(&[]).expect("is on");
    assert_eq!(dns.listen, DnsListen::Localhost(15053));
    assert_eq!(&*dns.cluster_domain, "cluster.local");
    let resolv_conf = config(&[]).resolv_conf;
    assert_eq!(resolv_conf.to_str(), Some("/etc/resolv.conf"));
    assert!(dns_config(&[("ISTIO_META_DNS_CAPTURE", "TRUE")]).is_some());
    for value in ["false", "FALSE", "no", ""] {
        assert!(
            dns_config(&[("ISTIO_META_DNS_CAPTURE", value)]).is_none(),
            "{value}"
        );
    }
    let proxy_config = [("PROXY_CONFIG", "proxyMetadata: {DNS_CAPTURE: \"false\"}")];
    assert!(dns_config(&proxy_config).is_none());
    let overridden = [proxy_config[0], ("ISTIO_META_DNS_CAPTURE", "true")];
    assert!(dns_config(&overridden).is_some());
    let custom = dns_config(&[
        ("CLUSTER_DOMAIN", "Corp.Example."),
        ("PREFERED_SERVICE_NAMESPACE", "base"),
        ("ISTIO_META_DNS_PROXY_ADDR", "127.0.0.1:5353"),
    ])
    .expect("is on");
    assert_eq!(&*custom.cluster_domain, "corp.example");
    assert_eq!(custom.preferred_namespace.as_deref(), Some("base"));
    assert_eq!(custom.listen.port(), 5353);
    for (variable, value) in [
        ("ISTIO_META_DNS_PROXY_ADDR", "somewhere"),
        ("ISTIO_META_DNS_PROXY_ADDR", "0.0.0.0:15053"),
        ("CLUSTER_DOMAIN", "."),
    ] {
        assert_eq!(
            invalid_variables(&[(variable, value)]),
            [variable],
            "{value}"
        );
    }
}

#[test]
fn on_demand_needs_a_control_plane_and_excludes_dns() {
    assert_eq!(config(&[]).xds_mode, XdsMode::Wildcard);
    let on = ("XDS_ON_DEMAND", "true");
    let no_dns = ("ISTIO_META_DNS_CAPTURE", "false");
    assert_eq!(config(&[on, no_dns]).xds_mode, XdsMode::OnDemand);
    let expected = ["XDS_ON_DEMAND"];
    assert_eq!(
        invalid_variables(&[on, no_dns, ("XDS_ADDRESS", "")]),
        expected
    );
    assert_eq!(
        invalid_variables(&[on]),
        expected,
        "DNS is on unless it is turned off"
    );
}

#[test]
fn an_empty_xds_address_disables_xds_but_an_empty_ca_address_is_an_error() {
    assert!(config(&[("XDS_ADDRESS", "")]).xds.is_none());
    assert_eq!(invalid_variables(&[("CA_ADDRESS", "")]), ["CA_ADDRESS"]);
}

#[test]
fn addresses_without_a_scheme_mean_https() {
    let config = config(&[
        ("XDS_ADDRESS", "istiod:15012"),
        ("CA_ADDRESS", "10.0.0.1:15012"),
    ]);
    assert_eq!(
        config.xds.map(|xds| xds.address).as_deref(),
        Some("https://istiod:15012")
    );
    assert_eq!(config.certificates.ca.address, "https://10.0.0.1:15012");
}

#[test]
fn the_drain_deadline_leaves_time_before_the_kill() {
    let check = |variables: &[(&str, &str)], seconds: u64| {
        assert_eq!(
            config(variables).drain_deadline,
            Duration::from_secs(seconds),
            "{variables:?}"
        );
    };
    check(&[("TERMINATION_GRACE_PERIOD_SECONDS", "30")], 25);
    check(&[("TERMINATION_GRACE_PERIOD_SECONDS", "10")], 9);
    check(&[("TERMINATION_GRACE_PERIOD_SECONDS", "1")], 1);
    check(&[("TERMINATION_GRACE_PERIOD_SECONDS", "0")], 1);
    check(
        &[
            ("TERMINATION_GRACE_PERIOD_SECONDS", "30"),
            ("CONNECTION_TERMINATION_DEADLINE", "2s"),
        ],
        2,
    );
}

#[test]
fn worker_threads_depend_on_cpus_limit_request_and_setting() {
    let check = |variables: &[(&str, &str)], threads: usize| {
        assert_eq!(config(variables).workers, threads, "{variables:?}");
    };
    check(&[("ZTUNNEL_WORKER_THREADS", "3")], 3);
    check(&[("ZTUNNEL_WORKER_THREADS", "0")], 8);
    check(&[("ZTUNNEL_WORKER_THREADS", "30%")], 3);
    check(&[("ZTUNNEL_WORKER_THREADS", "1%")], 1);
    check(&[("ZTUNNEL_RESOURCE_CPU_LIMIT", "1500m")], 2);
    check(&[("ZTUNNEL_RESOURCE_CPU_LIMIT", "500m")], 1);
    check(&[("ZTUNNEL_RESOURCE_CPU_REQUEST", "5")], 5);
    check(
        &[
            ("ZTUNNEL_CPU_LIMIT", "4"),
            ("ZTUNNEL_WORKER_THREADS", "50%"),
        ],
        2,
    );
    let chart = [
        ("ZTUNNEL_CPU_LIMIT", "64"),
        ("ZTUNNEL_RESOURCE_CPU_REQUEST", "1"),
    ];
    check(&chart, 16);
    check(&[chart[0], ("ZTUNNEL_RESOURCE_CPU_LIMIT", "3")], 3);
    check(&[("PROXY_CONFIG", "concurrency: 6")], 6);
    check(&[("PROXY_CONFIG", "concurrency: 0")], 8);
}

#[test]
fn metadata_comes_from_proxy_config_then_text_then_json() {
    let mut sources = sources(&[
        ("PROXY_CONFIG", "proxyMetadata: {ISTIO_META_A: own, B: own}"),
        ("ISTIO_META_B", "text"),
        ("ISTIO_META_C", "text"),
        ("ISTIO_METAJSON_C", "{\"x\": 1}"),
    ]);
    sources.mesh_config =
        Some("defaultConfig: {proxyMetadata: {A: mesh, D: mesh}, statsPort: '1234'}".to_owned());
    let config = Config::from_sources(&sources).expect("is valid");
    let metadata = config.node.metadata;
    assert_eq!(metadata["A"], "own");
    assert_eq!(metadata["B"], "text");
    assert_eq!(metadata["C"], serde_json::json!({"x": 1}));
    assert_eq!(metadata["D"], "mesh");
    assert_eq!(config.ports.stats, 1234);
}

#[test]
fn cluster_id_of_the_metadata_wins() {
    assert_eq!(
        &*config(&[("CLUSTER_ID", "a"), ("ISTIO_META_CLUSTER_ID", "b")])
            .node
            .cluster_id,
        "b"
    );
    assert_eq!(&*config(&[("CLUSTER_ID", "a")]).node.cluster_id, "a");
    assert_eq!(&*config(&[]).node.cluster_id, "Kubernetes");
}

#[test]
fn secrets_do_not_reach_the_effective_values() {
    let config = config(&[
        ("AUTH_TOKEN", "hush"),
        ("XDS_HEADER_x-key", "hush"),
        ("LOCAL_XDS", "hush"),
    ]);
    assert!(matches!(
        config.certificates.ca.token,
        TokenSource::Literal(_)
    ));
    let shown = format!("{:?} {:?}", config.effective, config.certificates.ca.token);
    assert!(!shown.contains("hush"), "{shown}");
    assert_eq!(config.effective["AUTH_TOKEN"], "(set)");
}

#[test]
fn a_literal_token_with_slashes_is_not_taken_for_a_path() {
    for token in ["hush/hush==", "/hush+hush", "/hush/hush"] {
        let config = config(&[("AUTH_TOKEN", token)]);
        assert!(
            matches!(config.certificates.ca.token, TokenSource::Literal(_)),
            "{token}"
        );
        assert_eq!(config.effective["AUTH_TOKEN"], "(set)");
    }
}

#[test]
fn a_token_file_may_be_mounted_later() {
    let directory = tempfile::tempdir().unwrap();
    let absolute = directory.path().join("tokens/token");
    for path in [absolute.to_str().unwrap(), "./tokens/token"] {
        let config = config(&[("AUTH_TOKEN", path)]);
        assert!(
            matches!(config.certificates.ca.token, TokenSource::File(_)),
            "{path}"
        );
        assert_eq!(config.effective["AUTH_TOKEN"], path);
    }
}

#[test]
fn the_hbone_engine_is_chosen_by_name() {
    let engine = |name| config(&[("HBONE_ENGINE", name)]).hbone.engine;
    assert_eq!(engine("native"), hbone::Engine::Native);
    assert_eq!(engine("h2"), hbone::Engine::H2);
}

#[test]
fn roots_are_a_file_pem_text_or_the_systems() {
    let root = |value: &str| config(&[("CA_ROOT_CA", value)]).certificates.ca.root;
    assert_eq!(root("SYSTEM"), RootSource::System);
    assert_eq!(root("/x/root.pem"), RootSource::File("/x/root.pem".into()));
    let pem = "-----BEGIN CERTIFICATE-----\n";
    assert_eq!(root(pem), RootSource::Inline(pem.to_owned()));
}

#[test]
fn settings_that_istio_accepts_are_applied_or_warned_about() {
    let applied = config(&[
        ("COMPLIANCE_POLICY", "pqc"),
        ("KEEPALIVE_TIME", "60"),
        ("SECRET_TTL", "1w"),
        ("RUST_LOG", "warn,ztunnel::proxy"),
    ]);
    assert!(applied.warnings.0.is_empty());
    assert_eq!(applied.key_exchange, KeyExchange::PostQuantum);
    assert_eq!(applied.tcp.keepalive.unwrap().idle, Duration::from_secs(60));
    assert_eq!(applied.certificates.ttl, Duration::from_secs(7 * 24 * 3600));
    assert_eq!(applied.log.filter, "warn,ztunnel::proxy=trace");
    for (name, value, warning) in [
        ("TLS12_ENABLED", "true", "only TLS 1.3"),
        ("LOG_FORMAT", "text", "using plain"),
        ("AUTHZ_POLICY_INFO_LOGGING", "1", "using false"),
        ("HTTP2_STREAM_WINDOW_SIZE", "33554432", "using 16777216"),
        ("HTTP2_STREAM_WINDOW_SIZE", "1024", "using 65535"),
        ("POOL_MAX_STREAMS_PER_CONNECTION", "0", "using 1"),
        ("KEEPALIVE_INTERVAL", "500ms", "using 1s"),
        ("KEEPALIVE_RETRIES", "0", "using 1"),
        ("KEEPALIVE_RETRIES", "1000", "using 127"),
    ] {
        let warnings = config(&[(name, value)]).warnings.0;
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[name].contains(warning), "{warnings:?}");
    }
    let large = config(&[("HTTP2_STREAM_WINDOW_SIZE", "33554432")]).hbone;
    assert_eq!(large.stream_window, large.connection_window);
}

#[test]
fn dedicated_mode_needs_its_workload_and_has_no_node() {
    let dedicated = |workload| {
        let mode = ("PROXY_MODE", "dedicated");
        Config::from_sources(&sources(&[
            mode,
            ("NODE_NAME", "a"),
            ("PROXY_WORKLOAD_INFO", workload),
        ]))
    };
    for workload in ["", "shop/db", "shop//db", "shop/db/db/x", "shop/d b/db"] {
        let error = dedicated(workload).unwrap_err().to_string();
        assert!(error.contains("PROXY_WORKLOAD_INFO"), "{error}");
    }
    let config = dedicated("shop/db-1/db").unwrap();
    assert_eq!(config.dedicated.unwrap().service_account, "db");
    assert_eq!((config.node.name, config.handover.socket), (None, None));
}

// SPDX-License-Identifier: Apache-2.0

use super::*;

/// Each error is `SETTING: REASON`.
fn read(arguments: &[&str], environment: &[(&str, &str)]) -> Result<Config, Vec<String>> {
    let environment = environment
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
        .collect();
    let variables = COMMAND_LINE.apply(arguments, environment).expect("flags");
    Config::read(&variables).map_err(|error| {
        let errors = error.errors.iter();
        errors
            .map(|error| format!("{}: {}", error.variable, error.reason))
            .collect()
    })
}

const MIN_ENV: [(&str, &str); 4] = [
    ("SOURCE", "dir:/m"),
    ("STATE_DIR", "/s"),
    ("JWKS_PATH", "/j"),
    ("TOKEN_ISSUER", "lab"),
];

#[test]
fn unset_settings_have_the_documented_defaults() {
    let config = read(&[], &MIN_ENV).expect("valid");
    assert_eq!(config.listen.to_string(), "[::]:15012");
    assert_eq!(config.mesh.cluster_id, "Kubernetes");
    assert!(config.admin.ip().is_loopback());
    assert_eq!(config.monitoring.to_string(), "[::]:15014");
    assert_eq!(config.revisions, ["default"]);
    assert_eq!(config.mesh.auto_allocate, Some(VipRanges::default()));
    assert_eq!(config.tokens.audiences, ["istio-ca"]);
    assert_eq!(
        config.tokens.node_accounts,
        ["istio-system/ztunnel".parse().expect("an account")]
    );
    let name = ServingName::Dns("istiod.istio-system.svc".into());
    assert_eq!(config.ca.serving_names, [name]);
    assert_eq!(config.ca.lifetimes, CertLifetimes::default());
    let lease = config.lease;
    let timers = [
        config.ca.root_settle_time,
        config.poll_interval,
        lease.duration,
        lease.renew_deadline,
        lease.retry_period,
    ];
    assert_eq!(timers, [10, 5, 15, 10, 2].map(Duration::from_secs));
}

#[test]
fn default_lease_timers_stop_the_leader_before_a_takeover() {
    let lease = read(&[], &MIN_ENV).expect("valid").lease;
    // A request that times out, plus the retry period, must fit within each deadline.
    assert!(lease.retry_period + lease.request_timeout() < lease.renew_deadline);
    assert!(lease.renew_deadline + lease.request_timeout() < lease.duration);
}

#[test]
fn inconsistent_timers_are_rejected() {
    for (argument, flag) in [
        ("--lease-duration=10s", "--lease-renew-deadline"),
        ("--lease-retry-period=10s", "--lease-renew-deadline"),
        ("--lease-duration=0s", "--lease-duration"),
        ("--poll-interval=21s", "--poll-interval"),
    ] {
        let errors = read(&[argument], &MIN_ENV).expect_err(argument);
        assert!(
            matches!(&errors[..], [error] if error.starts_with(flag)),
            "{argument}: {errors:?}"
        );
    }
}

#[test]
fn a_flag_overrides_its_variable() {
    let config = read(
        &["--source", "dir:/other", "--trust-domain", "td"],
        &MIN_ENV,
    )
    .expect("valid");
    assert_eq!(config.source, SourceConfig::Directory("/other".into()));
    assert_eq!(config.mesh.trust_domain.as_str(), "td");
}

#[test]
fn the_default_source_is_the_api_server() {
    let source = |arguments: &[&str]| {
        let env = MIN_ENV.map(|(name, value)| (name, if name == "SOURCE" { "" } else { value }));
        read(arguments, &env).expect("valid").source
    };
    assert_eq!(source(&[]), SourceConfig::Kubernetes(None));
    let file = SourceConfig::Kubernetes(Some("/k".into()));
    assert_eq!(source(&["--source=kubernetes", "--kubeconfig=/k"]), file);
}

#[test]
fn token_review_is_used_unless_a_jwks_is_set() {
    let verifier = |arguments: &[&str]| {
        let config = read(arguments, &[("STATE_DIR", "/s")]).expect("valid");
        config.tokens.verifier
    };
    assert_eq!(verifier(&[]), TokenVerifier::TokenReview);
    let keys = TokenVerifier::Jwks {
        jwks: "/j".into(),
        issuer: "i".into(),
    };
    assert_eq!(verifier(&["--jwks=/j", "--issuer=i"]), keys);
    assert!(read(&["--jwks=/j"], &[("STATE_DIR", "/s")]).is_err());
}

#[test]
fn all_errors_are_reported_at_once() {
    let errors = read(
        &[
            "--source",
            "/m",
            "--listen",
            "nowhere",
            "--trust-domain",
            "UPPER",
            "--auto-allocate",
            "perhaps",
            "--auto-allocate-v4",
            "2001:2::/48",
        ],
        &[
            ("CA_TRUSTED_NODE_ACCOUNTS", "ztunnel"),
            ("LOG_FORMAT", "xml"),
            ("MAX_WORKLOAD_CERT_TTL", "soon"),
        ],
    )
    .expect_err("invalid");
    let expected = [
        "--source",
        "--listen",
        "--trust-domain",
        "--auto-allocate ",
        "--auto-allocate-v4",
        "--state",
        "--jwks",
        "--issuer",
        "--node-accounts",
        "--max-cert-ttl",
        "LOG_FORMAT",
    ];
    for field in expected {
        assert!(
            errors.iter().any(|error| error.starts_with(field)),
            "{field}: {errors:#?}"
        );
    }
}

#[test]
fn a_revision_adds_its_own_serving_name_and_node_account() {
    let config = read(&["--revision=culvert,default"], &MIN_ENV).expect("valid");
    let names = ["istiod-culvert.istio-system.svc", "istiod.istio-system.svc"];
    assert_eq!(
        config.ca.serving_names,
        names.map(|name| ServingName::Dns(name.into()))
    );
    let accounts = ["istio-system/ztunnel-culvert", "istio-system/ztunnel"];
    assert_eq!(
        config.tokens.node_accounts,
        accounts.map(|account| account.parse().expect("an account"))
    );
    assert_eq!(
        config.installation.mesh_config_maps(),
        ["istio-culvert", "istio"]
    );
}

#[test]
fn waypoint_pods_follow_the_platform_and_the_pull_settings() {
    assert_eq!(
        read(&["--platform=gke"], &MIN_ENV)
            .expect("valid")
            .waypoint_pods
            .user,
        Some(1337)
    );
    let flags = ["--platform=openshift", "--waypoint-image-pull-secrets=a, b"];
    let pods = read(&flags, &MIN_ENV).expect("valid").waypoint_pods;
    assert_eq!(
        (pods.user, pods.pull_secrets.join("+")),
        (None, "a+b".to_owned())
    );
    assert!(read(&["--waypoint-image-pull-policy=always"], &MIN_ENV).is_err());
}

#[test]
fn durations_are_parsed_in_go_format() {
    let settle_time = |text| {
        let config = read(&[&format!("--root-settle-time={text}")], &MIN_ENV);
        config
            .ok()
            .map(|config| config.ca.root_settle_time.as_millis())
    };
    assert_eq!(settle_time("1h30m"), Some(5_400_000));
    assert_eq!(settle_time("1.5s"), Some(1500));
    for bad in ["h", "0s", "-1h"] {
        assert_eq!(settle_time(bad), None, "{bad:?}");
    }
}

#[test]
fn an_invalid_maximum_ttl_is_reported_once() {
    for default in ["--default-cert-ttl=24h", "--default-cert-ttl=100d"] {
        let errors = read(&["--max-cert-ttl=soon", default], &MIN_ENV).expect_err("invalid");
        assert!(
            matches!(&errors[..], [error] if error.starts_with("--max-cert-ttl")),
            "{errors:?}"
        );
    }
}

#[test]
fn the_default_ttl_must_not_exceed_the_maximum() {
    let errors = read(&["--max-cert-ttl=1h"], &MIN_ENV).expect_err("invalid");
    assert!(
        matches!(&errors[..], [error] if error.starts_with("--default-cert-ttl")),
        "{errors:?}"
    );
}

#[test]
fn what_needs_the_own_ca_is_refused_with_an_external_signer() {
    let spire = [
        ("SOURCE", "kubernetes"),
        ("STATE_DIR", "/s"),
        ("SPIRE_SOCKET", "/run/spire/agent.sock"),
    ];
    assert!(
        read(&[], &spire)
            .expect("valid")
            .external_signer()
            .is_some()
    );

    for setting in [
        ("CACERTS_DIR", "/ca"),
        ("LINKERD_ENABLED", "true"),
        ("ISTIO_MULTIROOT_MESH", "true"),
        ("EXTERNAL_CA_ADDRESS", "csr:443"),
    ] {
        let errors = read(&[], &[&spire[..], &[setting]].concat()).expect_err(setting.0);
        assert!(errors.concat().contains(setting.0), "{errors:?}");
    }
}

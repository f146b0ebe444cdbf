// SPDX-License-Identifier: Apache-2.0

use serde_json::{Value, json};

use super::*;

/// Parses a valid WasmPlugin with these fields replaced.
fn parse_with(fields: &Value) -> Parsed<Plugin> {
    let mut spec = json!({"url": "example.com/a:1"});
    for (key, value) in fields.as_object().unwrap() {
        spec[key] = value.clone();
    }
    let plugin = json!({"metadata": {"namespace": "shop", "name": "p"}, "spec": spec});
    parse(&serde_json::from_value(plugin).unwrap(), "istio-system")
}

#[test]
fn match_selects_ports_by_mode_and_an_invalid_port_selects_all() {
    let ports = |selector: Value| {
        let plugin = parse_with(&json!({"match": [selector]})).value;
        (plugin.ports, plugin.gateway_ports)
    };
    let server = json!({"mode": "SERVER", "ports": [{"number": 80}]});
    assert_eq!(ports(server), (Some(vec![80]), None));
    assert_eq!(ports(json!({"mode": "CLIENT"})), (None, Some(Vec::new())));
    let invalid = json!({"ports": [{"number": 80}, {"number": 0}]});
    assert_eq!(ports(invalid), (Some(Vec::new()), Some(Vec::new())));
}

#[test]
fn an_invalid_field_is_named_without_its_secret_and_stops_the_plugin() {
    assert_eq!(
        parse_with(&json!({})).value.module.unwrap().message.url,
        "oci://example.com/a:1"
    );
    let env = |entry: Value| json!({"vmConfig": {"env": [{"name": "A"}, entry]}});
    for (fields, field) in [
        (json!({"url": ""}), "url"),
        (json!({"url": "ftp://me:hush@a/b"}), "url"),
        (json!({"url": "https:///hush"}), "url"),
        (json!({"sha256": "abc"}), "sha256"),
        (json!({"imagePullPolicy": "Never"}), "imagePullPolicy"),
        (json!({"imagePullSecret": "other/name"}), "imagePullSecret"),
        (json!({"pluginConfig": "hush"}), "pluginConfig"),
        (
            json!({"pluginConfig": {"a": "hush".repeat(64 << 10)}}),
            "pluginConfig",
        ),
        (json!({"pluginConfg": {}}), "pluginConfg"),
        (json!({"phase": "LATE"}), "phase"),
        (json!({"priority": 1_i64 << 31}), "priority"),
        (json!({"failStrategy": "FAIL_LATER"}), "failStrategy"),
        (json!({"type": "UDP"}), "type"),
        (json!({"match": [{"mode": "BOTH"}]}), "match[0].mode"),
        (json!({"match": [{"port": 80}]}), "match[0].port"),
        (json!({"vmConfig": {"runtime": "v8"}}), "vmConfig.runtime"),
        (json!({"vmConfig": {"env": "hush"}}), "vmConfig.env"),
        (
            env(json!({"name": "A", "value": "hush"})),
            "vmConfig.env[1].name",
        ),
        (env(json!({"name": "B=hush"})), "vmConfig.env[1].name"),
        (
            env(json!({"name": "B", "value": ["hush"]})),
            "vmConfig.env[1].value",
        ),
        (
            env(json!({"name": "B", "value": "hush", "valueFrom": "HOST"})),
            "vmConfig.env[1].value",
        ),
        (
            env(json!({"name": "B", "valueFrom": "POD"})),
            "vmConfig.env[1].valueFrom",
        ),
    ] {
        let Parsed { value, problems } = parse_with(&fields);
        let [problem] = &problems[..] else {
            panic!("{field}: {problems:?}")
        };
        assert_eq!(problem.field, format!("spec.{field}"));
        assert!(
            problem.reason.ends_with("refused") && !problem.reason.contains("hush"),
            "{problem}"
        );
        assert!(value.module.is_err(), "{field}");
    }
}

fn credentials(config: &str, url: &str) -> Result<Option<String>, String> {
    let secret = json!({"type": "kubernetes.io/dockerconfigjson", "stringData": {".dockerconfigjson": config}});
    let found = pull_secret::credentials(&serde_json::from_value(secret).unwrap(), url)?;
    Ok(found.map(|found| {
        format!(
            "{} {} {}{}",
            found.username, found.password, found.token, found.identity_token
        )
    }))
}

#[test]
fn only_the_entry_for_the_image_is_taken_from_a_pull_secret() {
    let config = json!({"auths": {
        "a.com": {"username": "all", "password": "1"},
        "a.com/team": {"auth": "dGVhbToyOjI="},
        "https://index.docker.io/v1/": {"username": "hub", "password": "3"},
        "localhost:5000": {"registrytoken": "4"},
        "c.com": {"identitytoken": "5"},
        "d.com": {},
        "https://e.com/other/": {"auth": "dTpw\ndw=="},
    }});
    for (url, expected) in [
        ("oci://a.com/x:1", Some("all 1 ")),
        ("oci://a.com/team/x:1", Some("team 2:2 ")),
        ("oci://a.com/teams/x", Some("all 1 ")),
        ("oci://user/x", Some("hub 3 ")),
        ("oci://localhost:5000/x", Some("  4")),
        ("oci://c.com/x", Some("  5")),
        ("oci://d.com/x", None),
        ("oci://e.com/x", Some("u pw ")),
        ("oci://a.com.b.com/x", None),
        ("oci://a.com:444/x", None),
        ("oci://a.com@b.com/x", None),
    ] {
        assert_eq!(
            credentials(&config.to_string(), url).unwrap().as_deref(),
            expected,
            "{url}"
        );
    }
}

#[test]
fn a_malformed_pull_secret_is_not_quoted() {
    for config in [
        "hush",
        r#"{"auths": "hush"}"#,
        r#"{"auths": {"a.com": {"auth": "hush"}}}"#,
    ] {
        let error = credentials(config, "oci://a.com/x").unwrap_err();
        assert!(!error.contains("hush"), "{error}");
    }
}

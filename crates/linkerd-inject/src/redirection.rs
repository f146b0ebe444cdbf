// SPDX-License-Identifier: Apache-2.0
//! The first init container: `linkerd-init`, which writes the pod's iptables rules, or, with Linkerd's CNI plugin, the
//! validator of those rules. Both programs are in the proxy's image.

use serde_json::{Value, json};

use crate::pod::{capabilities, items, token_mount};
use crate::values::Values;

pub(crate) const LOCK_VOLUME: &str = "linkerd-proxy-init-xtables-lock";
const NETWORK_CAPABILITIES: [&str; 2] = ["NET_ADMIN", "NET_RAW"];
const UNPRIVILEGED_ID: u64 = 65534;

pub(crate) fn init_container(values: &Values, pod: &Value) -> Value {
    let mut container = values.proxy_image_container("linkerd-init");
    match values.is_set("proxyInit.image.name") {
        // Older releases have a separate image.
        true => container["image"] = values.container("", "proxyInit")["image"].take(),
        false => container["command"] = json!(["/usr/lib/linkerd/linkerd2-proxy-init"]),
    }
    container["args"] = init_arguments(values).into();
    let lock = json!({"name": LOCK_VOLUME, "mountPath": "/run"});
    container["volumeMounts"] = [lock].into_iter().chain(token_mount(pod)).collect();

    let is_other = |name: &&Value| NETWORK_CAPABILITIES.iter().all(|needed| *name != needed);
    let others = |list: &str| items(&capabilities(pod)[list]).filter(is_other).cloned();
    let added = NETWORK_CAPABILITIES
        .map(Value::from)
        .into_iter()
        .chain(others("add"));
    let privileged =
        values.is_set("proxyInit.privileged") || values.is_set("proxyInit.closeWaitTimeoutSecs");
    let as_root = values.is_set("proxyInit.runAsRoot");
    let id = |path| match values.get(path).as_u64() {
        _ if as_root => 0,
        Some(id @ 1..) => id,
        _ => UNPRIVILEGED_ID,
    };
    container["securityContext"] = json!({
        "allowPrivilegeEscalation": privileged,
        "privileged": privileged,
        "capabilities": {"add": Value::from_iter(added)},
        "runAsNonRoot": !as_root,
        "runAsUser": id("proxyInit.runAsUser"),
        "runAsGroup": id("proxyInit.runAsGroup"),
        "readOnlyRootFilesystem": true,
        "seccompProfile": {"type": "RuntimeDefault"},
    });
    if others("drop").next().is_some() {
        container["securityContext"]["capabilities"]["drop"] = others("drop").collect();
    }
    container
}

fn init_arguments(values: &Values) -> Vec<String> {
    let mut arguments = Vec::new();
    if values.text("proxyInit.iptablesMode") == "nft" {
        arguments.extend([
            "--firewall-bin-path",
            "iptables-nft",
            "--firewall-save-bin-path",
            "iptables-nft-save",
        ]);
    }
    let is_old = values.is_set("proxyInit.lacksIPv6");
    if values.is_set("disableIPv6") && !is_old {
        arguments.push("--ipv6=false");
    }
    let mut arguments: Vec<String> = arguments.into_iter().map(str::to_owned).collect();
    let optional = |path: &str| values.is_set(path).then(|| values.text(path));
    let skipped = [
        "proxy.ports.control",
        "proxy.ports.admin",
        "proxyInit.ignoreInboundPorts",
    ];
    let skipped = Vec::from_iter(skipped.into_iter().filter_map(optional)).join(",");
    for (flag, value) in [
        ("--incoming-proxy-port", optional("proxy.ports.inbound")),
        ("--outgoing-proxy-port", optional("proxy.ports.outbound")),
        ("--proxy-uid", Some(values.text("proxy.uid"))),
        (
            "--proxy-gid",
            values
                .proxy_group()
                .filter(|_| !is_old)
                .map(|id| id.to_string()),
        ),
        ("--inbound-ports-to-ignore", Some(skipped)),
        (
            "--outbound-ports-to-ignore",
            optional("proxyInit.ignoreOutboundPorts"),
        ),
        (
            "--timeout-close-wait-secs",
            optional("proxyInit.closeWaitTimeoutSecs"),
        ),
        ("--log-format", optional("proxyInit.logFormat")),
        ("--log-level", optional("proxyInit.logLevel")),
        ("--subnets-to-ignore", optional("proxyInit.skipSubnets")),
    ] {
        arguments.extend(value.into_iter().flat_map(|value| [flag.to_owned(), value]));
    }
    arguments
}

pub(crate) fn network_validator(values: &Values) -> Value {
    let setting = |name: &str, default: &str| match values.text(&format!("networkValidator.{name}"))
    {
        given if given.is_empty() => default.to_owned(),
        given => given,
    };
    // Any address outside the pod will do: the rules must redirect the connection back to the validator.
    let outside = match values.is_set("disableIPv6") {
        true => "1.1.1.1:20001",
        false => "[fd00::1]:20001",
    };
    let listen = format!(
        "{}:{}",
        values.unspecified_address(),
        values.text("proxy.ports.outbound")
    );
    let mut container = values.proxy_image_container("linkerd-network-validator");
    container["command"] = json!(["/usr/lib/linkerd/linkerd2-network-validator"]);
    container["args"] = json!([
        "--log-format",
        setting("logFormat", "plain"),
        "--log-level",
        setting("logLevel", "debug"),
        "--connect-addr",
        setting("connectAddr", outside),
        "--listen-addr",
        setting("listenAddr", &listen),
        "--timeout",
        setting("timeout", "10s"),
    ]);
    if values.get("networkValidator.enableSecurityContext") != false {
        container["securityContext"] = match values.is_set("networkValidator.securityContext") {
            true => values.get("networkValidator.securityContext").clone(),
            false => json!({
                "allowPrivilegeEscalation": false,
                "capabilities": {"drop": ["ALL"]},
                "runAsNonRoot": true,
                "runAsUser": UNPRIVILEGED_ID,
                "runAsGroup": UNPRIVILEGED_ID,
                "readOnlyRootFilesystem": true,
                "seccompProfile": {"type": "RuntimeDefault"},
            }),
        };
    }
    container
}
